"""What a network that trains on pixels needs: recognizing image files, safe augmentations, and segmentation."""
