"""One module for each scenario. Its function `systems` says what is compared."""
