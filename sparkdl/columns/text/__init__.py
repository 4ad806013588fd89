"""Free text, images and sparse vectors as tabular columns whose values vary in length."""
