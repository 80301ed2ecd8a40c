# The job of the backup CronJob: sh backup.sh KEEP [OPTION]...
# Writes a backup into the working directory, and only then deletes all but the newest KEEP.
set -eu
keep=$1
shift
find . -maxdepth 1 -name '.*Z.gimmal.*' -mtime +0 -delete # left by jobs that were killed
file=$(date --utc +%Y%m%dT%H%M%SZ).gimmal
gimmal backup "$file" "$@"
ln --symbolic --force "$file" latest
printf '%s\n' [0-9]*Z.gimmal | sed "/$file/d" | sort --reverse | tail --lines "+$keep" | xargs rm --force
