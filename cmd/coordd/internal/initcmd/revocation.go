package initcmd

import (
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/rpc/auth"
)

// revokedDir has a certificate for each revoked key. Every policy that init writes lists their keys.
const revokedDir = "revoked"

// holders returns "member:NAME" or "client:NAME" for everyone who gets a key.
func (s spec) holders() (holders []string) {
	for _, m := range s.members {
		holders = append(holders, "member:"+m.name)
	}
	for _, c := range s.clients {
		holders = append(holders, "client:"+c.name)
	}

	return holders
}

// findHolders returns the holders with the names from --replace-key, or a usage error.
func (s spec) findHolders(names []string) (found []string, _ error) {
	holders := s.holders()

	for _, name := range names {
		isMember := slices.Contains(holders, "member:"+name)

		switch {
		case isMember && s.ephemeral:
			return nil, cli.Usagef("cannot replace the key of %q: its replicas would reject each other "+
				"until all have the new one; use --rotate-ca, which replaces every key", name)
		case isMember:
			found = append(found, "member:"+name)
		case slices.Contains(holders, "client:"+name):
			found = append(found, "client:"+name)
		default:
			return nil, cli.Usagef("invalid --replace-key %q: want the name of a member or client in the file", name)
		}
	}

	return found, nil
}

// revokeKeys revokes the keys of replaced, and of the holders that the file no longer lists. It records the
// listed ones last, so that the next run completes an interrupted removal.
func (d outputDir) revokeKeys(ids state, listed, replaced []string) (revoked []string, _ error) {
	revoked = slices.Clone(replaced)
	for _, holder := range ids.Holders {
		if !slices.Contains(listed, holder) {
			revoked = append(revoked, holder)
		}
	}

	for _, holder := range revoked {
		if err := d.revoke(holder); err != nil {
			return nil, fmt.Errorf("cannot revoke the key of %s: %w", holder, err)
		}
	}

	ids.Holders = listed
	return revoked, d.save(ids)
}

// revoke moves a holder's certificates to revokedDir. If the name is listed, it then gets a new key.
func (d outputDir) revoke(holder string) error {
	role, name, _ := strings.Cut(holder, ":")
	if err := pki.Validate(name); err != nil {
		return err
	}

	// These have different keys during a rotation of the CA.
	for _, base := range []string{d.path(role+"s", name, role), d.path(previousCA, name), d.path(currentCA, name)} {
		cert, err := pki.ReadCertificate(base + ".pem")
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}

		digest := strings.TrimPrefix(auth.KeyEntry(cert), "key:")
		text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})
		if _, err := update(d.path(revokedDir, name+"-"+digest[:16]+".pem"), text); err != nil {
			return err
		}
	}

	for _, ca := range []string{previousCA, currentCA} {
		for _, file := range []string{name + ".pem", name + ".key"} {
			if err := os.Remove(d.path(ca, file)); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
	}

	return nil
}

// revokedKeys returns the entries for the policy's revoked list.
func (d outputDir) revokedKeys() (entries []string, _ error) {
	files, err := os.ReadDir(d.path(revokedDir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}

	for _, file := range files {
		if filepath.Ext(file.Name()) != ".pem" {
			continue
		}

		cert, err := pki.ReadCertificate(d.path(revokedDir, file.Name()))
		if err != nil {
			return nil, err
		}
		entries = append(entries, auth.KeyEntry(cert))
	}

	return entries, nil
}

// revocationAdvice returns what to do after a holder's key was revoked.
func revocationAdvice(holder string, listed []string) string {
	_, name, _ := strings.Cut(holder, ":")
	if slices.Contains(listed, holder) {
		return name + " has a new key. Copy its directory first. The old key works until every member has the new policy."
	}

	return "The key of " + name + " is revoked. It works until every member has the new policy."
}
