"""Filters and pages the API's lists, with pure, synchronous functions.

`expressions` parses a filter into a `tree`, `filters` compiles that tree into a predicate over a
record type, and `paging` finds where a page starts.

User input is bounded before it is processed: an expression's length, depth and number of regular
expressions. The regular expressions run on RE2, in linear time.
"""
