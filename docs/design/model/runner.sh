# Shared by the check-*.sh scripts. README.md describes their usage and the row format.
here=$(cd "$(dirname "$0")" && pwd)
full=
[ "$1" = -f ] && { full=1; shift; }
pattern=${1:-.}

# check MODEL ROWS [OPTION] runs the selected rows and fails if a result is unexpected.
check() {
  local format='%-4s %-54s %-8s %10s %7s  %s\n' status=0
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  cd "$work" || return
  printf "$format" want label found states seconds verdict
  while IFS='|' read -r want label flags; do
    read -r want <<<"$want"
    read -r label <<<"$label"
    [[ $want && "$label $flags" =~ $pattern ]] || continue
    local options=-O0 width=24 found=error verdict='as expected'
    case $want in
      -) options=-O2 ;; # an exhaustive search repays the compile time
      I*) flags="$flags -DONLY=${want#I}" ;;
      W) [[ $flags = *-DONLY* ]] || flags="$flags -DONLY=9" ;;
    esac
    [[ $label = *large* ]] && options='-O2 -DHC4' width=29
    if ! { spin $flags -a "$here/$1" &&
      gcc -w $options -DSAFETY -DNOREDUCE -DMEMLIM="${MEM:-12000}" -o pan pan.c &&
      ./pan $3 -n -m3000000 -w$width; } >out 2>&1 || grep -q 'invalid array index' out; then
      head -5 out
    elif grep -q 'assertion violated' out; then
      found=${want/-/violated}
    elif grep -Eq 'max search depth too small|out of memory|Search not completed' out; then
      found=partial
    elif grep -q 'errors: 0' out; then
      found=-
    fi
    [ "$found" = "$want" ] || { verdict='NOT AS EXPECTED'; status=1; }
    printf "$format" "$want" "$label" "$found" "$(awk '/states, stored/ {print $1}' out)" \
      "$(awk '/elapsed time/ {print $4}' out)" "$verdict"
  done <<<"$2"
  return $status
}
