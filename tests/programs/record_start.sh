#!/bin/sh
# Records how it was started, in start1, start2, ... It asks for another job until the file `last` names this start.
count=1
while [ -e "start$count" ]; do count=$((count + 1)); done
cat /proc/$$/environ >"environment$count"
printf '%s\0' "$(pwd -P)" "$(umask)" "$@" >"start$count"
echo "connecting with $DB_PASS"
[ "$count" -ge "$(cat last)" ] || exit 75
