"""Pretrained text and image encoders from the Hugging Face Hub or a local folder, without PyTorch."""

from sparkdl.pretrained.encoder import Encoder
from sparkdl.pretrained.images import ImageProcessor
from sparkdl.pretrained.loading import load
from sparkdl.pretrained.tokenizer import Tokenizer, Tokens

__all__ = ["Encoder", "ImageProcessor", "Tokenizer", "Tokens", "load"]
