"""Records, commands, events and outcomes, and the rules for a valid job.

A record is a frozen struct with snake_case fields; `text.nomad_name` gives each field its
name in Nomad's JSON. Records are `gc=False`: they have no cycles, and a garbage collector
that walks a hundred thousand of them stalls the event loop.

`decoding` reads JSON into records, and `steps` cuts long work on many records into steps.

Nothing here knows the state, or how records are stored and sent.

A `Command` is a request that enters the log, `Event`s are the changes that follow from it,
and an `Outcome` is the answer to the caller. Commands and events are stored by their tag,
so a tag and the meaning of a field never change. A new field has a default that means what
old entries meant.

Times are Unix nanoseconds (`Timestamp` where they are sent as text), and durations are
nanoseconds.
"""
