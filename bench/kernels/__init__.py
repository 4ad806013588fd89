"""The speed and the precision of one worker."""
