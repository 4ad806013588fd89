"""Label kinds, which read, store and encode each type of label: classes, numbers, tag sets, masks, steps, answers."""
