"""Code that several tests share."""

from pathlib import Path

ROOT = Path(__file__).parents[2]  # of the checkout
DATA = Path(__file__).with_name("data")
