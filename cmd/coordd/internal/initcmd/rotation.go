package initcmd

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/pki"
)

// The directories of the CAs. Only currentCA issues certificates, and all but retiredCA are trusted. Which of them
// exist tells how far a rotation has come.
const (
	nextCA     = "ca.next"
	currentCA  = "ca"
	previousCA = "ca.previous"
	retiredCA  = "ca.retired"
)

// The steps of a rotation. Each can be repeated.
const (
	stepStart  = "start"  // trust a new CA too
	stepSwitch = "switch" // issue new keys and certificates from it
	stepFinish = "finish" // stop trusting the old CA
)

// stepIsDone is the condition for going on after a step.
const stepIsDone = "coordd status is HEALTHY with no warning about CAs, and coordd job list --check passes"

var rotationSteps = []string{stepStart, stepSwitch, stepFinish}

// createCA creates a CA in the named directory, which appears atomically.
func (d outputDir) createCA(name string) error {
	temp := d.path(".ca.tmp")
	if err := os.RemoveAll(temp); err != nil {
		return err
	}
	if _, err := pki.CreateCA(temp, caLifetime); err != nil {
		return err
	}

	return os.Rename(temp, d.path(name))
}

// pendingStep returns the step that continues a rotation, or "" if none is in progress.
func (d outputDir) pendingStep() string {
	switch {
	case d.has(nextCA):
		return stepSwitch
	case d.has(previousCA):
		return stepFinish
	}
	return ""
}

// checkStep returns a usage error if step, which may be empty, is out of order.
func (d outputDir) checkStep(step string) error {
	pending := d.pendingStep()

	switch {
	case step == "":
		return nil
	case !slices.Contains(rotationSteps, step):
		return cli.Usagef("invalid --rotate-ca %q: want start, switch or finish", step)
	case !d.has(stateFile):
		return cli.Usagef("%s has no cluster yet; run the command without --rotate-ca", d)
	case step == stepStart && pending == stepFinish:
		return cli.Usagef("the previous rotation of the CA is unfinished; pass --rotate-ca finish first")
	case step == stepSwitch && pending == "":
		return cli.Usagef("there is no new CA; pass --rotate-ca start first")
	case step == stepFinish && pending == stepSwitch:
		return cli.Usagef("the certificates are still from the old CA; pass --rotate-ca switch first")
	}
	return nil
}

// rotate performs a step that checkStep has accepted.
func (d outputDir) rotate(step string) error {
	switch {
	case step == stepStart && !d.has(nextCA):
		return d.createCA(nextCA)

	case step == stepSwitch && d.has(nextCA):
		// The new directory has no keys, so everyone gets a new one. A thief of the CA's key has the others too.
		if err := os.Rename(d.path(currentCA), d.path(previousCA)); err != nil {
			return err
		}
		return d.completeSwitch()

	case step == stepFinish && d.has(previousCA):
		if err := os.RemoveAll(d.path(retiredCA)); err != nil {
			return err
		}
		return os.Rename(d.path(previousCA), d.path(retiredCA))
	}
	return nil
}

// completeSwitch does the second rename of a switch, if only the first is done.
func (d outputDir) completeSwitch() error {
	halfDone := d.has(previousCA) && d.has(nextCA) && !d.has(currentCA)
	if !halfDone {
		return nil
	}

	return os.Rename(d.path(nextCA), d.path(currentCA))
}

// trustedCAs returns the content of ca.pem for members and clients.
func (d outputDir) trustedCAs() ([]byte, error) {
	var bundle []byte
	for _, name := range []string{previousCA, currentCA, nextCA} {
		if !d.has(name) {
			continue
		}

		text, err := os.ReadFile(d.path(name, "ca.pem"))
		if err != nil {
			return nil, err
		}

		if len(bundle) > 0 && bundle[len(bundle)-1] != '\n' {
			bundle = append(bundle, '\n')
		}
		bundle = append(bundle, text...)
	}

	return bundle, nil
}

// rotationAdvice returns what to do after a run with step, which may be empty.
func (d outputDir) rotationAdvice(step string) []string {
	pending := d.pendingStep()

	switch {
	case pending != "":
		advice := []string{"The CA is being rotated. Copy every directory to all its machines.\n" +
			"Wait until " + stepIsDone + ".\n" +
			"Only then run this command with --rotate-ca " + pending + "."}

		if names := d.leftBehind(); len(names) > 0 {
			advice = append(advice, fmt.Sprintf("Before that, use coordd cert with --dir %s to replace these "+
				"certificates, which init did not issue: %s.", d.path(currentCA), strings.Join(names, ", ")))
		}
		return advice

	case step == stepFinish:
		return []string{"Copy every directory to end the trust in the old CA.\n" +
			"Check that " + stepIsDone + ".\n" +
			"Each member closes the connections that were opened with the old certificates."}
	}
	return nil
}

// leftBehind returns the names that have a certificate only from the previous CA.
func (d outputDir) leftBehind() (names []string) {
	entries, _ := os.ReadDir(d.path(previousCA)) // it exists only after a switch
	for _, e := range entries {
		name, isCert := strings.CutSuffix(e.Name(), ".pem")
		if isCert && !d.has(currentCA, e.Name()) {
			names = append(names, name)
		}
	}

	return names
}
