"""Two clusters that mirror images to each other, for the checks of doc/site.md."""
