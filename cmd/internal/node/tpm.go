package node

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/attestor/tpm"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
)

func tpmKeyCommand() *cobra.Command {
	var out cli.Output
	prover := &tpm.Prover{}
	cmd := &cobra.Command{
		Use: "tpm-key", Short: "Print the hash of this machine's TPM endorsement key (preview)", Args: cobra.NoArgs,
		Long: `Print the SHA-256 of the public endorsement key of this machine's TPM (preview). Add the hash to the
members' tpm.keys_file to let the machine join, and select the machine with agent:tpm-key:HASH.
docs/previews/instances-and-tpms.md is the guide.`,
		Example: "  countersign-agent tpm-key",
		RunE: func(cmd *cobra.Command, _ []string) error {
			hash, err := prover.KeyHash()
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), map[string]string{"sha256": hash}, func() cli.Table {
				return cli.Table{Rows: [][]string{{hash}}}
			})
		},
	}
	out.Flag(cmd)
	cmd.Flags().StringVar(&prover.Device, "device", config.DefaultTPMDevice,
		"the TPM's device, or the Unix socket of swtpm")
	return cli.BareValue(cmd)
}
