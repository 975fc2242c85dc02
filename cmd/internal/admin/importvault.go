package admin

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/admin/vaultimport"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config/importer"
)

func importVault() *cobra.Command {
	var o vaultimport.Options
	var file, existing, domain string
	cmd := &cobra.Command{
		Use: "vault -f FILE", Short: "Translate Vault's policies and Kubernetes roles", Args: cobra.NoArgs,
		Long: `Translate Vault's policies and Kubernetes roles into secret policies for countersign apply. Each service account may
then read and list what its roles allowed. docs/migrate/from-vault.md has the script that exports them from Vault.

` + importHelp,
		Example: `  countersign export > existing.yaml
  countersign import vault -f vault.json --existing existing.yaml --trust-domain example.org \
    --auth kubernetes=main --mount secret=vault/secret/ > policies.yaml`,
	}
	f := cmd.Flags()
	f.StringVarP(&file, "file", "f", "", "the export from Vault, or - for standard input (required)")
	f.StringVar(&existing, "existing", "",
		"a file with the output of countersign export, which shows who gets which ID (required)")
	f.StringVar(&domain, "trust-domain", "", "the trust domain of the workloads (required)")
	f.StringArrayVar(&o.Auth, "auth", nil,
		"MOUNT=CLUSTER: the Kubernetes cluster of one of Vault's auth mounts (required, repeatable)")
	f.StringArrayVar(&o.Mounts, "mount", nil,
		"MOUNT=PREFIX/: the prefix of a KV mount's secrets in Countersign, or / for none (required, repeatable)")
	f.StringVar(&o.Owner, "owner", "",
		"the --owner with which you apply the output, so that a repeated import replaces its earlier policies")
	f.BoolVar(&o.IgnoreAudiences, "ignore-audiences", false,
		"also translate roles that require an audience; tokens for the other accepted audiences gain their access")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")

	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if file == "" || existing == "" || domain == "" || len(o.Auth) == 0 || len(o.Mounts) == 0 {
			return importer.Invalid("-f, --existing, --trust-domain, --auth and --mount are all required. See the " +
				"example in --help")
		}
		if o.TrustDomain, err = importedDomain(domain); err != nil {
			return err
		}

		in, err := readFiles(cmd, []string{existing}, true)
		if err != nil {
			return err
		}
		if err := in.Faults.Err(); err != nil {
			return err
		}
		for _, record := range in.Records {
			o.Existing = append(o.Existing, record.Value)
		}

		data, err := readImported(cmd, file, maxImportedEntries)
		if err != nil {
			return err
		}
		policies, report, err := vaultimport.Policies(file, data, o)
		if err != nil {
			return err
		}
		return printImported(cmd, policies, report)
	}
	return cmd
}
