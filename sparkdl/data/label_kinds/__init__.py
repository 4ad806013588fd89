"""What a label column holds: classes, numbers, sets of tags, a class per position, or answers."""
