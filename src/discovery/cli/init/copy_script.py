"""The script `operator/copy.sh`, which copies a directory of `init` to a machine without undoing the edits that were made there.

It needs only sh, tar and diffutils on the machine, so that it works for Prometheus and for agents of any release. The machine
keeps the last copy in `.copied`, which is the base of a three-way merge. A machine that was set up with `scp` has no base. There,
a file counts as unedited if `checksums.json` lists it among the versions that `init` has replaced.
"""

from typing import Final

from discovery.cli.init.recommended_config import NOTICE

COPY_SCRIPT: Final = (
    NOTICE
    + r"""
# Usage: sh operator/copy.sh SOURCE USER@HOST DESTINATION
# Copies a directory of "discovery init" to a machine. Edits that were made on the machine remain, and files that an earlier copy
# brought and the directory no longer has are removed. If an edit conflicts with the directory, it is shown, and nothing is
# changed.
set -eu
test $# = 3 && test -d "$1" || { echo "Usage: sh $0 SOURCE USER@HOST DESTINATION" >&2; exit 2; }
replaced=$(grep -sF " $(basename "$1")/" "$(dirname "$0")/../checksums.json" | grep -oE '[0-9a-f]{64}' | tr '\n' ' ')

COPYFILE_DISABLE=1 tar -C "$1" -chf - . | ssh "$2" "target='$3' host='$2' replaced='$replaced'"'
set -eu
cd "$target"
work=$(mktemp -d)
trap "rm -rf $work" EXIT
mkdir -m 700 $work/new $work/result
tar -C $work/new --no-same-owner -xf -
{
  echo server.hcl; echo client.hcl
  for folder in $work/new .copied; do (test ! -d $folder || { cd $folder; find . -type f ! -path "*/.*" | cut -c 3-; }); done
} | sort -u >$work/files
touch $work/removed

is_unedited() {
  cmp -s "$1" ".copied/$1" && return
  test ! -e ".copied/$1" || return 1
  case $1 in *.pem) return ;; esac
  echo "$replaced" | grep -qF "$(sha256sum <"$1" | cut -c -64)"
}
while read -r file; do
  new=$work/new/$file base=.copied/$file result=$work/result/$file
  mkdir -p "$(dirname "$result")"
  if cmp -s "$file" "$new"; then :
  elif test ! -e "$file" || is_unedited "$file"; then
    if test -e "$new"; then cp -p "$new" "$result"; else echo "$file" >>$work/removed; fi
  elif test -e "$new" && test -e "$base" && diff3 -m "$file" "$base" "$new" >"$result"; then
    echo "$host: $target/$file keeps an edit that is not in the directory."
  else
    echo "$host: $target/$file has an edit that conflicts with the directory (<: machine, >: directory):" >&2
    case $file in
      *.token | *.pem) ;;
      *) diff -N "$file" "$new" | sed -E "s/[0-9a-fA-F-]{36}|[A-Za-z0-9+\/]{22,}=+/(hidden)/g" >&2 ;;
    esac
    touch $work/conflict
  fi
done <$work/files
if test -e $work/conflict; then
  echo "Nothing was copied. Put the edit into your own file in the directory, move the file on the machine away, and repeat." >&2
  exit 1
fi

while read -r file; do
  test -e "$work/result/$file" || continue
  mkdir -p "$(dirname "$file")"
  # An existing file keeps its owner and mode.
  cp "$work/result/$file" "$file"
done <$work/files
while read -r file; do
  test ! -e "$file" || { rm "$file"; echo "$host: $target/$file was removed, because it is no longer in the source directory."; }
done <$work/removed
rm -rf .copied
cp -R $work/new .copied
'
"""
)
