package node

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/cli"
	runsecrets "countersign.io/countersign/cmd/internal/run/secrets"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// maxCiphertext has room for the largest input in base64.
const maxCiphertext = 90 << 10

func transitCommand(w *workload) *cobra.Command {
	cmd := &cobra.Command{Use: "transit", Short: "Encrypt and sign with keys that the workload never holds"}
	w.flags(cmd)
	w.direct.flags(cmd, cmd.PersistentFlags())
	for _, c := range []struct{ use, short, example string }{
		{"encrypt", "Encrypt up to 64 KiB, and print the ciphertext", "encrypt orders --context 42 <card >card.enc"},
		{"decrypt", "Decrypt a ciphertext, and print the bytes as they are", "decrypt orders --context 42 <card.enc"},
		{"sign", "Print a signature of the input", "sign releases --file manifest.json"},
		{"hmac", "Print an HMAC of the input", "hmac hooks --file body.json"},
		{
			"verify", "Check a signature or an HMAC; exit code 1 if it is wrong",
			`verify releases --file manifest.json --proof "$(cat manifest.sig)"`,
		},
	} {
		sub := transitKeyCommand(w, c.use)
		sub.Short, sub.Example = c.short, "  countersign-agent transit "+c.example
		cmd.AddCommand(cli.BareValue(sub))
	}
	req := &secretv1.TransitRequest{Operation: "random"}
	random := &cobra.Command{
		Use: "random", Short: "Print random bytes from a member, in base64", Args: cobra.NoArgs,
		Example: "  countersign-agent transit random --bytes 16",
		RunE:    func(cmd *cobra.Command, _ []string) error { return w.transit(cmd, req) },
	}
	random.Flags().Uint32Var(&req.Length, "bytes", 32, "number of random bytes")
	cli.ReadFlags(random.Flags(), cli.AsBytes, "bytes")
	cmd.AddCommand(cli.BareValue(random))
	return cmd
}

func transitKeyCommand(w *workload, operation string) *cobra.Command {
	req := &secretv1.TransitRequest{Operation: operation}
	var file, bound string
	cmd := &cobra.Command{
		Use: operation + " KEY", Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			req.Key, req.Context = args[0], []byte(bound)
			if err := secret.CheckName(secret.TransitPrefix + req.Key); err != nil {
				return err
			}
			if operation == "verify" && req.Proof == "" {
				return fmt.Errorf("%w: --proof is required. Give the signature or HMAC to verify", identity.ErrInvalid)
			}
			if operation == "decrypt" {
				req.Input, err = readInput(cmd, file, maxCiphertext)
				req.Input = bytes.TrimSpace(req.Input)
			} else {
				req.Input, err = readInput(cmd, file, secret.MaxValueBytes)
			}
			if err != nil {
				return err
			}
			return w.transit(cmd, req)
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the input from this file (default standard input)")
	switch operation {
	case "encrypt", "decrypt":
		cmd.Flags().StringVar(&bound, "context", "", "associated data, which must be the same for encrypt and decrypt")
	case "verify":
		cmd.Flags().StringVar(&req.Proof, "proof", "", "the signature or the HMAC")
	}
	return cmd
}

func (w *workload) transit(cmd *cobra.Command, req *secretv1.TransitRequest) error {
	return w.secrets(cmd.Context(), func(ctx context.Context, c *runsecrets.Client) error {
		resp, err := c.Transit(ctx, req)
		if err != nil {
			return err
		}
		switch out := cmd.OutOrStdout(); {
		case req.Operation == "verify" && !resp.Valid:
			return errors.New("the signature or HMAC is not valid for this input and key")
		case w.out.JSON():
			err = w.out.Print(out, resp, nil)
		case req.Operation == "verify":
			_, err = fmt.Fprintln(out, "valid")
		case req.Operation == "decrypt":
			_, err = out.Write(resp.Output)
		case req.Operation == "random":
			_, err = fmt.Fprintln(out, base64.StdEncoding.EncodeToString(resp.Output))
		default:
			_, err = fmt.Fprintf(out, "%s\n", resp.Output)
		}
		return err
	})
}
