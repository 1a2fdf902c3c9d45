"""`run.metrics_to`: reporters that send metrics to TensorBoard, MLflow, W&B and Prometheus."""
