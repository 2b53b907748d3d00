"""The artifacts that `scripts/release` builds, installed as a user would install them."""
