"""What a network that trains on pixels needs: recognizing image files, and choosing safe augmentations."""
