"""The error that makes an engine serve without the connector."""


class UnsupportedEngineError(RuntimeError):
    """The engine must run without the connector. The message names the remedy."""
