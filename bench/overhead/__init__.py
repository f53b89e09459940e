"""Compares an engine alone with the same engine behind Starling. See bench/README.md."""
