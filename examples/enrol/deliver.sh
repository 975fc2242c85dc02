#!/bin/sh
# Gives the machine $1 the join token on standard input, and starts its agent. The package must be installed there.
# With --ensure, a machine that has not joined yet takes a second token in place of the first.
exec ssh "$1" sudo countersign init agent --name "$1" --token-file - --ensure --start
