"""Batch jobs beside coding agents."""
