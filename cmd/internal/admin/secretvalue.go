package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const noValueArgument = "a secret's value cannot be an argument, because arguments are visible in the shell history " +
	"and the process list. Use standard input or --file. If you typed a real secret, replace it"

func (a *admin) secretPut() *cobra.Command {
	var file string
	var ttl time.Duration
	var ifVersion uint64
	cmd := a.declare(a.namesSecret(&cobra.Command{
		Use: "put NAME", Short: "Store a new version of a secret, from standard input or a file",
		Aliases: []string{"create"},
		Long: `Store a new version of a secret, from standard input or a file. On a terminal the command asks for the value
and does not show it. The bytes are stored as they are, 64 KiB at most. The newest 10 versions are kept.
Names are not encrypted, so put nothing secret in them.

The command warns if the value has a byte-order mark, is one line with line breaks around it, or lacks a JSON field of
the previous version. --strict refuses such a value. To compare the fields, the command reads the previous version, and
that read is audited.`,
		Example: `  printf s3cret | countersign secret put shop/db-password --ttl 720h
  countersign secret put shop/tls.key --file tls.key --if-version 0   # only if it is new`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := checkSecretTTL(ttl); err != nil {
				return err
			}
			value, err := readValue(cmd, args[0], file)
			defer clear(value)
			if err != nil {
				return err
			}
			invisible := cli.InvisibleBytes(value)
			if callsStrictly(cmd) || isDryRun(cmd) {
				if err := warnWithPreview(cmd, invisible...); err != nil {
					return err
				}
			}
			req := &secretv1.PutRequest{Name: args[0], Value: value, TtlSeconds: int64(ttl / time.Second)}
			req.NoExpiry = ttl == 0 && cmd.Flags().Changed("ttl")
			if cmd.Flags().Changed("if-version") {
				req.IfVersion = &ifVersion
			}
			a.stale = false // a member that is behind would offer the wrong version to compare with
			return a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				if err := checkFields(ctx, cmd, c, req); err != nil {
					return err
				}
				res, err := c.PutSecret(ctx, req)
				if err != nil {
					return err
				}
				warn(cmd, invisible...)
				text := fmt.Sprintf("Stored version %d of secret %s", res.Version, args[0])
				return a.reportPut(cmd, args[0], res, text)
			})
		},
	}), behaviour{dryRun: true, strict: true})
	// The usual messages quote what was typed, which may be the value.
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) > 1 {
			return errors.New(noValueArgument)
		}
		if len(args) == 1 && strings.ContainsAny(args[0], "= ") {
			return errors.New(`a secret's name cannot contain a space or "=". Also, ` + noValueArgument)
		}
		return cobra.ExactArgs(1)(cmd, args)
	}
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		_, unknown := errors.AsType[*pflag.NotExistError](err)
		if _, malformed := errors.AsType[*pflag.InvalidSyntaxError](err); unknown || malformed {
			err = errors.New("unknown flag (not shown, because it might be the secret's value)")
		}
		return cmd.Parent().FlagErrorFunc()(cmd, err)
	})
	cmd.Flags().StringVarP(&file, "file", "f", "-", "the file that holds the value; - is standard input")
	cmd.Flags().DurationVar(&ttl, "ttl", 0,
		"this version expires after this time; 0: never (default the previous version's lifetime, or never)")
	cmd.Flags().Uint64Var(&ifVersion, "if-version", 0,
		"store only if this is the newest version; 0: only if the secret does not exist")
	return cmd
}

func checkSecretTTL(ttl time.Duration) error {
	if ttl != 0 && ttl < time.Second {
		return fmt.Errorf("%w: --ttl %v must be at least 1s", identity.ErrInvalid, ttl)
	}
	return nil
}

// reportPut confirms a new version with text, to which it adds the expiry.
func (a *admin) reportPut(cmd *cobra.Command, name string, res *secretv1.PutResponse, text string) error {
	if res.DroppedVersion != 0 {
		warn(cmd, fmt.Sprintf("version %d was dropped, because only the newest %d are kept",
			res.DroppedVersion, secret.MaxVersions))
	}
	if res.ExpiresAt != nil {
		text += ", which expires at " + timeCell(res.ExpiresAt)
	}
	a.confirm("%s%s", text, cli.KeptLifetime(res.KeptTtlSeconds))
	return a.out.Print(cmd.OutOrStdout(), res, func() cli.Table { return cli.Table{Names: []string{name}} })
}

func readValue(cmd *cobra.Command, name, file string) (value []byte, err error) {
	if file == "-" && isTerminal(cmd.InOrStdin()) {
		value, err = prompt(cmd, "Value of "+name+" (not shown): ")
	} else {
		value, err = readInput(cmd, file, secret.MaxValueBytes)
	}
	if errors.Is(err, errTooLarge) {
		return nil, fmt.Errorf("%w: the value for secret %s is larger than %d bytes (64 KiB). Store large data "+
			"encrypted elsewhere, and keep only its key as a secret", identity.ErrInvalid, name, secret.MaxValueBytes)
	}
	if err != nil {
		return nil, err
	}
	return value, secret.CheckValue(name, len(value))
}

func (a *admin) secretGet() *cobra.Command {
	var version uint64
	cmd := a.namesSecret(&cobra.Command{
		Use: "get NAME", Short: "Print the value of a secret",
		Long: `Print the value of a secret, byte for byte. The read is audited. A value with control characters is not
written to a terminal. With -o json or -o yaml the value is in base64.`,
		Example: `  countersign secret get shop/db-password
  countersign secret get shop/tls.key --version 2 > tls.key`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := checkVersion(cmd, version); err != nil {
				return err
			}
			return a.callSecrets(cmd, func(ctx context.Context, c adminv1.SecretsClient) error {
				res, err := c.GetSecret(ctx, &secretv1.GetRequest{Name: args[0], Version: version})
				if err != nil {
					return err
				}
				defer clear(res.Value)
				if a.out.JSON() {
					return a.out.Print(cmd.OutOrStdout(), res, nil)
				}
				return writeValue(cmd.OutOrStdout(), res.Value)
			})
		},
	})
	cmd.Flags().Uint64Var(&version, "version", 0, "the version to print (default the newest)")
	return cli.BareValue(cmd)
}

// writeValue keeps whoever wrote a value from sending commands to the reader's terminal.
func writeValue(w io.Writer, value []byte) error {
	terminal := isTerminal(w)
	if terminal && !printable(value) {
		return fmt.Errorf("%w: cannot print the value to a terminal, because it is binary or has control characters. "+
			"Redirect the output to a file, or use -o json for base64", identity.ErrInvalid)
	}
	_, err := w.Write(value)
	if err == nil && terminal && !bytes.HasSuffix(value, []byte("\n")) {
		_, err = fmt.Fprintln(w)
	}
	return err
}

func printable(value []byte) bool {
	return utf8.Valid(value) && !bytes.ContainsFunc(bytes.ReplaceAll(value, []byte("\r\n"), nil), func(r rune) bool {
		return !unicode.IsGraphic(r) && r != '\n' && r != '\t'
	})
}
