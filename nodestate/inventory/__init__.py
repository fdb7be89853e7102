"""Imports lists of machines as people keep them, such as spreadsheets, and exports nodes as lists.

Everything here is a pure function: the command line reads the files and asks the servers.

    reading   bytes -> machines and remarks; begin here
    sheets    text -> rows of cells; `workbooks` does the same for .xlsx
    headings  which row has the headings, and which field each column sets
    guessing  without known headings, which columns have names and addresses; see `hosts_files` too
    tables    rows -> machines
    cells     a value <-> a cell that a spreadsheet leaves alone
    changes   a machine and its node -> the registration, and what that changes
    targets   which machines are probed, and at which ports
    exports   nodes -> a table, or CSV
    ansible   Ansible's inventory, in both directions

A *machine* is an entry of a list, and a *node* is the cluster's record of it. A *field* is named as
in `node status -fields`: `Address`, `TTL`, `Meta.rack`. A *remark* is a line that tells the user
how the file was read. Throughout, `told` is the `MachineList` that collects the machines and
remarks, and `chosen` holds the user's `-column` flags.

Nothing is lost or guessed in silence. Whatever is left out or chosen gets a remark, a bad row
becomes a machine with an `error`, and a file that can be read in two ways raises `TextError`.
"""
