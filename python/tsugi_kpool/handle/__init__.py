"""What ``attach`` returns, as far as local SGD and K-of-N pools share it."""
