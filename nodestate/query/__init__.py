"""Filtering and paging of lists: pure, synchronous functions.

`expressions` parses a filter into a `tree`, `filters` compiles that into a predicate over
a record type, and `paging` finds where a page starts.

User input is bounded before it is processed: an expression's length, depth and number
of regular expressions. Those run on RE2, in linear time.
"""
