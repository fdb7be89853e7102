"""Lists of machines as people keep them, on their way into the cluster and out of it.

Everything here is a pure function: the command line reads the files and asks the servers.

    reading   bytes -> machines and remarks; begin here
    sheets    text -> rows of cells, and `workbooks` the same for .xlsx
    headings  which row has the headings, and which field each column sets
    guessing  without known headings, which columns have names and addresses; see `hosts_files` too
    tables    rows -> machines
    cells     a value <-> a cell that a spreadsheet leaves alone
    changes   a machine and its node -> the registration, and what that changes
    targets   which machines are probed, and at which ports
    exports   nodes -> a table, or CSV
    ansible   Ansible's inventory, in both directions

A *field* is named as in `node status -fields`: `Address`, `TTL`, `Meta.rack`.

Nothing is lost or guessed in silence. What is left out or chosen gets a remark, a bad row is a
machine with an `error`, and a file that can be read in two ways raises `TextError`.
"""
