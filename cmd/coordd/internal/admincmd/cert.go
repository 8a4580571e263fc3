package admincmd

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/pki"
)

// NewCert returns the cert command.
func NewCert() *cobra.Command {
	const renewal = `

If the files exist, the command keeps the key and replaces the certificate
atomically. Running processes reload it. A certificate never outlives its CA.`

	var hosts []string
	var ephemeral bool
	ca := certCommand(3650, &cobra.Command{
		Use: "ca", Short: "Create a certificate authority", Args: cobra.NoArgs,
		Long: `Writes ca.pem and ca.key, unless either exists. Copy ca.pem to every machine.
Anyone with ca.key can act as a member, so keep it off those machines.`,
		Example: `  coordd cert ca --dir certs`,
	}, func(dir, _ string, lifetime time.Duration) (pki.Files, error) { return pki.CreateCA(dir, lifetime) })

	member := certCommand(365, &cobra.Command{
		Use: "member NAME", Short: "Create or renew a member certificate", Args: cobra.ExactArgs(1),
		Long: `Writes NAME.pem and NAME.key. The certificate is valid only for the given hosts.
List the member's advertised host and any other by which it is dialed. With
--ephemeral, it is valid at any address, and only HTTPS clients need a host.` + renewal,
		Example: `  coordd cert member n1 --host 10.0.0.1 --host n1.example.com
  coordd cert member n1    # renew with the same hosts
  coordd cert member payments --ephemeral --host payments.default.svc`,
	}, func(dir, name string, lifetime time.Duration) (pki.Files, error) {
		if ephemeral {
			return pki.EphemeralMember(dir, name, lifetime, hosts...)
		}
		return pki.Member(dir, name, lifetime, hosts...)
	})

	member.Flags().StringSliceVar(&hosts, "host", nil,
		"the member's `hosts`: DNS names or IP addresses, comma-separated")
	member.Flags().BoolVar(&ephemeral, "ephemeral", false, "create one certificate for all ephemeral members")
	client := certCommand(365, &cobra.Command{
		Use: "client NAME", Short: "Create or renew a client certificate", Args: cobra.ExactArgs(1),
		Long:    `Writes NAME.pem and NAME.key, with the common name NAME.` + renewal,
		Example: `  coordd cert client billing --days 90`,
	}, pki.Client)
	return cli.Group(&cobra.Command{
		Use: "cert", Short: "Create a CA and TLS certificates",
		Long: `Creates the files for --cert, --key and --ca, with ECDSA P-256 keys.`,
		Example: `  coordd cert ca
  coordd cert member n1 --host 10.0.0.1
  coordd cert client billing`,
	}, ca, member, client)
}

// certCommand adds the common flags to cmd, and makes it run create. days is the default lifetime.
func certCommand(
	days int, cmd *cobra.Command, create func(dir, name string, lifetime time.Duration) (pki.Files, error),
) *cobra.Command {
	const maxDays = 36500
	var out cli.Output
	dir := cmd.Flags().String("dir", ".", "`directory` of the CA and the certificates")
	cmd.Flags().IntVar(&days, "days", days, "days until the certificate expires")
	out.Register(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if days < 1 || days > maxDays {
			return cli.Usagef("invalid --days %d: want 1 to %d", days, maxDays)
		}
		files, err := create(*dir, strings.Join(args, ""), time.Duration(days)*24*time.Hour)
		if err != nil {
			return err
		}
		return out.Print(cmd.OutOrStdout(), certView(files))
	}
	return cmd
}

type certView pki.Files

func (v certView) WriteText(w io.Writer) {
	wrote := v.Cert
	flags := "--ca " + cli.ShellQuote(v.CA)
	if !v.Renewed {
		wrote += ", " + v.Key
	}
	if v.Cert != v.CA {
		flags = fmt.Sprintf("--cert %s --key %s %s", cli.ShellQuote(v.Cert), cli.ShellQuote(v.Key), flags)
	}
	cli.WriteFields(w, "wrote", wrote, "hosts", strings.Join(v.Hosts, ", "), "expires", v.Expires.Format(time.RFC3339),
		"flags", flags)
}
