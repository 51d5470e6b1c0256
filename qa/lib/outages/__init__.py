"""The checks `outages` and `outages-linux`: a host on LUS must survive as a pause what a host on librbd survives as a pause."""
