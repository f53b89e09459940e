"""The CPU time of gateways and their interfaces, in front of engines that cost almost nothing."""
