#!/bin/sh
# Lists uses of the phrases in Terms.yml and exits with status 1 if there are any.
# Usage: check.sh [PATH...]
#
# The search covers all files that git does not ignore, including string literals and snake_case
# names. It does not find a phrase that is wrapped across two lines.
terms=$(sed -n "s/^  '\([^']*\)':.*/\1/p" "$(dirname "$0")/Terms.yml" | sed 's/ /[ _]/g' | paste -sd'|')
git --no-pager grep --no-index --exclude-standard -nIioP "(?<![a-z0-9])(?:$terms)(?![a-z0-9])" -- "$@" \
    ':!*Terms.yml' ':!*LICENSE*' ':!tests/fuzz/corpus'
case $? in
    0) echo "Replace these phrases with the terms listed in $(dirname "$0")/Terms.yml." >&2; exit 1 ;;
    1) exit 0 ;;
    *) exit 2 ;;
esac
