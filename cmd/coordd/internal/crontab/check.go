package crontab

import (
	"cmp"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

var (
	// commonUsers are not programs on any host.
	commonUsers = strings.Fields("root nobody www-data")
	// builtins are the builtins and keywords of sh and bash that can start a command.
	builtins = strings.Fields(`alias builtin case cd command declare echo eval exec exit export false for function hash
		if kill let printf pushd pwd read readonly set shopt source test time trap true type typeset ulimit umask unset
		until wait while`)

	plainWord = regexp.MustCompile(`^[\w-][\w.-]*$`)
	otherUser = programs(`sudo|su|runuser|doas|pkexec|setpriv|gosu|su-exec|setuidgid|s6-setuidgid|chpst`)
	// handoff matches programs whose work runs outside the command's process tree.
	handoff = programs(
		`ssh|systemd-run|(?:docker|podman|kubectl)(?:[ -]compose)?(?: -\S+(?: [^-\s]\S*)?)* (?:exec|run)`,
	)
)

// programs returns an expression that finds one of the names as a word of a command, or as a file in a bin directory.
func programs(names string) *regexp.Regexp {
	return regexp.MustCompile("(?:^|[\\s;&|(`'\"]|bin/)(" + names + `)(?:$|[\s;&|)'"])`)
}

func checkVariable(name, value string) (warnings []string) {
	isPath := name == "PATH" || name == "HOME" || name == "SHELL"
	switch {
	case name == "RANDOM_DELAY":
		return []string{"RANDOM_DELAY has no effect; use --start-delay, or change the times"}
	case isPath && strings.Contains(value, "$"):
		return []string{fmt.Sprintf("variables in %s are not expanded; write the full value", name)}
	}
	return nil
}

// checkCommand takes the file's PATH, if it sets one. The warnings quote no arguments, which may be secret.
func checkCommand(command, path string) (warnings []string) {
	if warning := checkFirstWord(strings.Fields(command), cmp.Or(path, os.Getenv("PATH"))); warning != "" {
		warnings = append(warnings, warning)
	}
	if strings.HasSuffix(command, ` \`) {
		warnings = append(warnings, "a backslash does not continue a line; join the lines")
	}

	const survives = "so it may survive a cancel or a lost lease"
	if m := otherUser.FindStringSubmatch(command); m != nil {
		warnings = append(warnings,
			fmt.Sprintf("%s runs the work as another user, %s; run a scheduler as that user", m[1], survives))
	}
	if m := handoff.FindStringSubmatch(command); m != nil {
		program := strings.Fields(m[1])[0]
		warnings = append(warnings,
			fmt.Sprintf("%s runs the work elsewhere, %s; run the scheduler there", program, survives))
	}
	return warnings
}

// checkFirstWord looks for a user field, which has the same syntax as a program.
func checkFirstWord(words []string, path string) (warning string) {
	if len(words) == 0 || !plainWord.MatchString(words[0]) {
		return ""
	}

	first := words[0]
	if !isCommand(first, path) {
		return fmt.Sprintf("%q is not in PATH on this host; if it is a user field, remove it", first)
	}
	if len(words) == 1 || !isCommand(words[1], path) {
		return ""
	}
	if _, err := user.Lookup(first); err == nil {
		return fmt.Sprintf("%q is both a user and a program; remove a user field, or write the program's path", first)
	}
	return ""
}

func isCommand(name, path string) bool {
	if slices.Contains(builtins, name) {
		return true
	}
	if filepath.IsAbs(name) {
		path = "/"
	}

	return slices.ContainsFunc(filepath.SplitList(path), func(dir string) bool {
		info, err := os.Stat(filepath.Join(dir, name))
		return err == nil && !info.IsDir() && info.Mode()&0o111 != 0
	})
}
