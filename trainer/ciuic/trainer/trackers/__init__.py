"""Sending step metrics to TensorBoard, Weights & Biases and SwanLab, without torch."""
