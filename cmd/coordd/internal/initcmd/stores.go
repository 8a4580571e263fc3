package initcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
)

// storeChange is how the arbiter's stores differ from those in the cluster file. It has their names.
type storeChange struct{ remove, add []string }

// checkStores returns the change that the arbiter needs, and warns of other findings. Failures are only
// warnings, so that an outage cannot block a renewal.
func checkStores(ctx context.Context, s spec, id string, progress io.Writer, warn func(string, ...any)) storeChange {
	fmt.Fprintln(progress, "Checking the stores.")
	report := admincmd.CheckStores(ctx, s.stores, id)
	change := storeChange{remove: report.Unlisted, add: report.Unused}

	missing := missingStores(ctx, s, change.add)

	for _, c := range report.Checks {
		explained := c.Name == admincmd.VoteCheck && slices.Contains(slices.Concat(change.remove, change.add), c.Store)
		if c.Result == check.OK || explained || slices.Contains(missing, c.Store) {
			continue
		}

		warn("%s: %s: %s", cmp.Or(c.Store, "the arbiter"), c.Name, c.Detail)
	}

	return change
}

// missingStores returns those of the named stores whose table or container does not exist. Arbiter add creates it.
func missingStores(ctx context.Context, s spec, names []string) (missing []string) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()

	for _, r := range s.stores {
		if !slices.Contains(names, r.Name) {
			continue
		}
		if _, err := r.Store.Load(ctx, check.ScratchKey); errors.Is(err, arbiter.ErrNoStore) {
			missing = append(missing, r.Name)
		}
	}

	return missing
}

// storeURLs returns the URLs by the stores' names. It keeps the known ones, for a later arbiter remove.
func (s spec) storeURLs(known map[string]string) map[string]string {
	urls := map[string]string{}
	maps.Copy(urls, known)
	for i, r := range s.stores {
		urls[r.Name] = s.urls[i]
	}

	return urls
}

// advice returns the commands for the change. They run in a member's directory, where the URLs' files are.
func (c storeChange) advice(s spec, urls map[string]string, dir outputDir) []string {
	if len(c.remove)+len(c.add) == 0 {
		return nil
	}

	if len(s.stores) > replicated.MaxStores && len(c.remove) == 0 { // the file does not say which one goes
		return []string{"One of the file's stores has no vote. Once every member has restarted, " +
			"delete the line of the store to retire, and run this command again for the next steps."}
	}

	lines := []string{
		"The arbiter's stores differ from those in the file. Once every member runs with the new store, run:",
		"  cd " + shellQuote(dir.path("members", s.members[0].name)),
	}

	command := func(verb, url string) {
		lines = append(lines, fmt.Sprintf("  coordd arbiter %s %s --config %s", verb, url, configFile))
	}

	for _, name := range c.remove {
		if url := urls[name]; url != "" {
			command("remove", shellQuote(url))
		} else {
			command("remove", "OLD-URL")
		}
	}

	for _, name := range c.add {
		command("add", shellQuote(urls[name]))
	}

	if len(c.add) > 0 {
		lines = append(
			lines,
			"Until arbiter add is done, the new store has no vote, so the cluster survives fewer failures.",
		)
	}
	if len(c.remove) > 0 {
		lines = append(
			lines,
			"Until arbiter remove is done, coordd status asks for the old store's URL. Ignore that advice.",
		)
	}

	return []string{strings.Join(lines, "\n")}
}

func shellQuote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }
