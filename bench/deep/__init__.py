"""Deep networks on images, sound and text."""
