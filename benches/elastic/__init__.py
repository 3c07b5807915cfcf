"""Elastic runs, and ``train`` on several uneven machines."""
