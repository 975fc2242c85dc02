package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/localsocket"
	runsecrets "countersign.io/countersign/cmd/internal/run/secrets"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// secrets calls f with a client and --timeout. Errors come back as sentinels.
func (w *workload) secrets(ctx context.Context, f func(context.Context, *runsecrets.Client) error) error {
	addr, stop, err := w.direct.endpoint(ctx, w.endpoint, w.timeout, slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}
	defer stop()
	if addr, err = endpoint(addr); err != nil {
		return err
	}
	client, err := runsecrets.Dial(addr)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(runsecrets.Header(ctx), w.timeout)
	defer cancel()
	if err = runsecrets.Explain(f(ctx, client)); errors.Is(err, identity.ErrUnavailable) && !w.direct.on {
		return localsocket.Explain("agent", addr, "", err)
	}
	return cli.AdviseMissingSecret(err, "countersign-agent")
}

func (w *workload) completeSecrets(cmd *cobra.Command, _ []string, begun string) ([]string, cobra.ShellCompDirective) {
	var names []string
	quick := workload{endpoint: w.endpoint, timeout: completeTime}
	_ = quick.secrets(cmd.Context(), func(ctx context.Context, c *runsecrets.Client) error {
		for begun != "" && begun[len(begun)-1] != '/' {
			begun = begun[:len(begun)-1]
		}
		page, err := c.List(ctx, &secretv1.ListRequest{Prefix: begun})
		names = page.GetNames()
		return err
	})
	return names, cobra.ShellCompDirectiveNoFileComp
}

func secretCommand(w *workload) *cobra.Command {
	cmd := &cobra.Command{Use: "secret", Short: "Read and write secrets as the calling workload"}
	w.flags(cmd)
	w.direct.flags(cmd, cmd.PersistentFlags())
	cmd.AddCommand(secretGetCommand(w), secretWatchCommand(w), secretPutCommand(w), secretListCommand(w))
	return cmd
}

func secretGetCommand(w *workload) *cobra.Command {
	var req secretv1.GetRequest
	cmd := &cobra.Command{
		Use: "get NAME", Short: "Print a secret's value", Args: cobra.ExactArgs(1),
		ValidArgsFunction: w.completeSecrets,
		Long: `Print a secret's value as it is, without adding a newline. With -o json the value is in base64, beside its version and times.

NAME#FIELD picks a top-level field of a JSON value. database/NAME is a database login with the fields username,
password, host, port, database, url and, if one is set, ca. A login may be replaced between two calls, so take fields
that belong together from one call.`,
		Example: `  countersign-agent secret get shop/db-password
  countersign-agent secret get shop/db-password --version 3 -o json
  countersign-agent secret get 'database/shop#url'`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := secrets.ParseSelector(args[0]); err != nil {
				return err
			}
			req.Name = args[0]
			return w.secrets(cmd.Context(), func(ctx context.Context, c *runsecrets.Client) error {
				got, err := c.Get(ctx, &req)
				if err != nil {
					return err
				}
				if w.out.JSON() {
					return w.out.Print(cmd.OutOrStdout(), got, nil)
				}
				_, err = cmd.OutOrStdout().Write(got.Value)
				return err
			})
		},
	}
	cmd.Flags().Uint64Var(&req.Version, "version", 0, "an earlier version (default the newest)")
	return cli.BareValue(cmd)
}

// secretEvent is a line of secret watch.
type secretEvent struct {
	Time      time.Time `json:"time"`
	Name      string    `json:"name"`
	Version   uint64    `json:"version,omitempty"`
	ID        string    `json:"id,omitempty"`
	Value     []byte    `json:"value,omitempty"`
	ExpiresAt time.Time `json:"expires_at,omitzero"`
	Withdrawn string    `json:"withdrawn,omitempty"`
}

func (e *secretEvent) print(out io.Writer, asJSON bool) error {
	if asJSON {
		return cli.JSONLine(out, e)
	}
	state := fmt.Sprintf("version %d  %d bytes", e.Version, len(e.Value))
	if e.Withdrawn != "" {
		state = "withdrawn: " + e.Withdrawn
	} else if !e.ExpiresAt.IsZero() {
		state += "  until " + e.ExpiresAt.Format(time.RFC3339)
	}
	_, err := fmt.Fprintf(out, "%s  %s  %s\n", e.Time.Local().Format("15:04:05.000"), identity.Printable(e.Name),
		identity.Printable(state))
	return err
}

func secretWatchCommand(w *workload) *cobra.Command {
	return &cobra.Command{
		Use: "watch NAME...", Short: "Print every change of some secrets until interrupted",
		Args: cobra.RangeArgs(1, secrets.MaxNames), ValidArgsFunction: w.completeSecrets,
		Long: `Print a line for each secret, and another when it changes or is withdrawn. Only -o json shows values, in base64.`,
		Example: `  countersign-agent secret watch shop/db-password database/shop
  countersign-agent secret watch 'database/shop#url' -o json`,
		RunE: func(cmd *cobra.Command, names []string) error {
			for _, name := range names {
				if _, err := secrets.ParseSelector(name); err != nil {
					return err
				}
			}
			return w.secrets(cmd.Context(), func(_ context.Context, c *runsecrets.Client) error {
				ctx, stop := context.WithCancel(cmd.Context()) // without --timeout
				defer stop()
				var failed error
				last := map[string]string{} // a new stream repeats each state
				err := c.Follow(ctx, names, false, func(st secrets.State) {
					if secrets.Passing(st.Err) {
						cli.Linef(cmd.ErrOrStderr(), "%s  %s  %v (trying again)",
							time.Now().Format("15:04:05.000"), st.Name, st.Err)
						return
					}
					e := secretEvent{
						Time: time.Now().UTC(), Name: st.Name, Version: st.Secret.GetVersion(), ID: st.Secret.GetId(),
						Value: st.Secret.GetValue(), ExpiresAt: api.TimeFromWire(st.Secret.GetExpiresAt()).UTC(),
					}
					if st.Err != nil {
						e.Withdrawn = st.Err.Error()
					}
					if last[e.Name] != e.ID+e.Withdrawn && failed == nil {
						last[e.Name] = e.ID + e.Withdrawn
						if failed = e.print(cmd.OutOrStdout(), w.out.JSON()); failed != nil {
							stop()
						}
					}
				})
				return errors.Join(err, failed)
			})
		},
	}
}

// readInput reads a file, or standard input if there is none.
func readInput(cmd *cobra.Command, path string, limit int) ([]byte, error) {
	in := cmd.InOrStdin()
	if path != "" && path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return nil, fmt.Errorf("%w: --file: %v", identity.ErrInvalid, err)
		}
		defer f.Close()
		in = f
	}
	type result struct {
		data []byte
		err  error
	}
	done := make(chan result, 1)
	go func() { // an interrupt does not end a read of the terminal
		data, err := io.ReadAll(io.LimitReader(in, int64(limit)+1))
		done <- result{data, err}
	}()
	select {
	case <-cmd.Context().Done():
		return nil, cmd.Context().Err()
	case r := <-done:
		if r.err != nil {
			return nil, fmt.Errorf("%w: reading the input: %v", identity.ErrInvalid, r.err)
		}
		if len(r.data) > limit {
			return nil, fmt.Errorf("%w: the input has more than %d bytes, which is the limit for this command",
				identity.ErrInvalid, limit)
		}
		return r.data, nil
	}
}

func secretPutCommand(w *workload) *cobra.Command {
	var file string
	var ttl time.Duration
	var ifVersion uint64
	cmd := &cobra.Command{
		Use: "put NAME", Short: "Write a new version of a secret, from standard input or a file",
		Args: cobra.ExactArgs(1), ValidArgsFunction: w.completeSecrets,
		Long: "Write a new version of a secret. The value is stored unchanged, including any final newline. The " +
			"limit is 64 KiB.",
		Example: `  printf s3cret | countersign-agent secret put shop/session-key --ttl 24h
  countersign-agent secret put shop/tls-key --file key.pem --if-version 0`,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			req := &secretv1.PutRequest{Name: args[0], TtlSeconds: int64(ttl / time.Second)}
			req.NoExpiry = ttl == 0 && cmd.Flags().Changed("ttl")
			if err := secret.CheckName(req.Name); err != nil {
				return err
			}
			if ttl != 0 && ttl < time.Second {
				return fmt.Errorf("%w: --ttl %v must be at least 1s", identity.ErrInvalid, ttl)
			}
			if cmd.Flags().Changed("if-version") {
				req.IfVersion = &ifVersion
			}
			if req.Value, err = readInput(cmd, file, secret.MaxValueBytes); err != nil {
				return err
			}
			if err := secret.CheckValue(req.Name, len(req.Value)); err != nil {
				return err
			}
			return w.secrets(cmd.Context(), func(ctx context.Context, c *runsecrets.Client) error {
				resp, err := c.Put(ctx, req)
				if err != nil {
					return err
				}
				for _, warning := range cli.InvisibleBytes(req.Value) {
					cli.Linef(cmd.ErrOrStderr(), "warning: %s", warning)
				}
				cli.Linef(cmd.ErrOrStderr(), "Wrote version %d of secret %s%s", resp.Version, req.Name,
					cli.KeptLifetime(resp.KeptTtlSeconds))
				return w.out.Print(cmd.OutOrStdout(), resp, func() cli.Table {
					return cli.Table{Rows: [][]string{{req.Name, "version " + strconv.FormatUint(resp.Version, 10)}}}
				})
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the value from this file (default standard input)")
	cmd.Flags().DurationVar(&ttl, "ttl", 0,
		"how long until the version expires; 0: never (default the previous version's lifetime, or never)")
	cmd.Flags().Uint64Var(&ifVersion, "if-version", 0, "write only if this is the newest version; with 0, only if "+
		"the secret has no version")
	return cmd
}

func secretListCommand(w *workload) *cobra.Command {
	return &cobra.Command{
		Use: "list [PREFIX]", Short: "List the names of secrets", Args: cobra.MaximumNArgs(1),
		ValidArgsFunction: w.completeSecrets,
		Example:           "  countersign-agent secret list shop/",
		RunE: func(cmd *cobra.Command, args []string) error {
			var req secretv1.ListRequest
			if len(args) == 1 {
				req.Prefix = args[0]
			}
			return w.secrets(cmd.Context(), func(ctx context.Context, c *runsecrets.Client) error {
				names := []string{}
				for more := true; more; more = req.After != "" {
					page, err := c.List(ctx, &req)
					if err != nil {
						return err
					}
					names, req.After = append(names, page.Names...), page.Next
				}
				return w.out.Print(cmd.OutOrStdout(), names, func() (t cli.Table) {
					for _, name := range names {
						t.Rows = append(t.Rows, []string{name})
					}
					return t
				})
			})
		},
	}
}
