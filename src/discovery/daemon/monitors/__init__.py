"""Monitors that measure the running agent, and report problems in its log and metrics."""
