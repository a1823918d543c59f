"""The machinery of the tour, whose steps are in tests/system/tour. See docs/design/lab.md#the-tour."""
