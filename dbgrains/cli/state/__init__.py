"""`dbgrains state get` and `put`. `repair/json_state` has the conversions, and defines *exact* and *masked* JSON.

command      the options, and the output
lines        the format of a line, with the digests that show what was edited
get          reads grains from the database
json_file    reads the JSON objects of a file
file_check   validates all lines of a file, before anything is written
line_plan    decides what one line changes, and if it has a conflict
differences  describes those changes for a dry run
put          sends the changes to the members
result       counts what a put has done
"""
