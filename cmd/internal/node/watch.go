package node

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/cli"
	runfiles "countersign.io/countersign/cmd/internal/run/files"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/textfile"
)

func watchCommand(w *workload) *cobra.Command {
	var dir, follow, id string
	re := &runfiles.Watch{}
	cmd := &cobra.Command{
		Use:   "watch",
		Short: "Print every change of the caller's X.509-SVIDs and bundles until interrupted, or keep them in files",
		Args:  cobra.NoArgs,
		Long: `Print every change of the caller's X.509-SVIDs and bundles until interrupted.

--write keeps the default identity, or that of --id, in files: svid.pem, key.pem (0600), bundle.pem, and
bundle-DOMAIN.pem for each federated trust domain. The files change together, because they are symbolic links through
the link ..data. A file that another program removes or changes is written again within a second. --files instead
watches a directory that something else keeps up to date, such as a file volume of the CSI driver.

To reload a server after each change, use --signal with --pid-file, or --run, which needs a shell. A reload that
fails is repeated until it works.`,
		Example: `  countersign-agent watch
  countersign-agent watch -o json | jq .svids[0].serial
  countersign-agent watch --write /run/web --signal HUP --pid-file /run/nginx.pid
  countersign-agent watch --write /run/web --run 'systemctl reload postgresql'`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if dir != "" && follow != "" {
				return fmt.Errorf("%w: --write and --files cannot be combined. Use --write to write the files, or "+
					"--files to watch files that another program writes",
					identity.ErrInvalid)
			}
			wanted, err := parseID(id)
			if err != nil {
				return err
			}
			if err := re.Check(dir != "" || follow != ""); err != nil {
				return err
			}
			if dir != "" || follow != "" {
				re.Output, re.Log = cmd.ErrOrStderr(), cli.Logger(cmd.ErrOrStderr(), config.Log{Level: "warn"})
			}
			if follow != "" {
				return re.Follow(cmd.Context(), follow, func() {
					cli.Linef(cmd.OutOrStdout(), "%s  %s has new files", time.Now().Format("15:04:05.000"), follow)
				})
			}
			return w.connect(cmd.Context(), func(c *workloadapi.Client) error {
				pw := &printer{out: cmd.OutOrStdout(), json: w.out.JSON(), errOut: cmd.ErrOrStderr(), id: wanted}
				if dir != "" {
					re.ID = id
					return re.Write(cmd.Context(), c, dir, pw.OnX509ContextUpdate)
				}
				err := c.WatchX509Context(cmd.Context(), pw)
				if cmd.Context().Err() != nil {
					return nil // interrupted, as asked
				}
				return err
			})
		},
	}
	w.flags(cmd)
	cmd.Flags().StringVar(&dir, "write", "",
		"keep svid.pem, key.pem and bundle.pem of the default identity, or that of --id, in this directory")
	cmd.Flags().StringVar(&follow, "files", "",
		"watch the files that another program keeps in this directory, instead of the Workload API")
	w.idFlag(cmd, &id)
	cmd.MarkFlagsMutuallyExclusive("id", "files")
	cmd.Flags().StringVar(&re.Run, "run", "", "run this shell command after each change of the files")
	cmd.Flags().StringVar(&re.Signal, "signal", "", "send this signal, such as HUP, after each change of the files")
	cmd.Flags().StringVar(&re.PIDFile, "pid-file", "", "PID file of the process that gets the signal")
	return cmd
}

// printer prints one line per update. A client calls it from one goroutine; the mutex guards against the next client.
type printer struct {
	mu          sync.Mutex
	out, errOut io.Writer
	json        bool
	id          spiffeid.ID // zero: all
}

func (p *printer) OnX509ContextUpdate(all *workloadapi.X509Context) {
	x, err := onlyID(all, p.id)
	if err != nil { // a later update may bring the identity
		p.OnX509ContextWatchError(err)
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	rows := x509Rows(x.SVIDs)
	if p.json {
		_ = cli.JSONLine(p.out, map[string]any{"time": time.Now().UTC(), "svids": rows})
		return
	}
	for _, r := range rows {
		cli.Linef(p.out, "%s  %s  serial %s  until %s",
			time.Now().Format("15:04:05.000"), r.SPIFFEID, r.Serial, r.NotAfter.Format(time.RFC3339))
	}
}

func (p *printer) OnX509ContextWatchError(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	cli.Linef(p.errOut, "%s  %v (trying again)", time.Now().Format("15:04:05.000"), api.FromStatus(err))
}

func validateCommand(w *workload) *cobra.Command {
	var audience string
	cmd := &cobra.Command{
		Use: "validate --audience NAME [TOKEN-FILE]", Short: "Validate a JWT-SVID, read from a file or standard input",
		Args: cobra.MaximumNArgs(1),
		Example: "  countersign-agent fetch jwt --audience me -o json | jq -r '.[0].token' | countersign-agent " +
			"validate --audience me",
		RunE: func(cmd *cobra.Command, args []string) error {
			if audience == "" {
				return fmt.Errorf("%w: --audience is required. Give the audience that the token must have",
					identity.ErrInvalid)
			}
			in := cmd.InOrStdin()
			if len(args) == 1 && args[0] != "-" {
				f, err := os.Open(args[0])
				if err != nil {
					return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
				}
				defer f.Close()
				in = f
			}
			data, err := io.ReadAll(io.LimitReader(in, identity.MaxTokenBytes+1))
			if err != nil {
				return fmt.Errorf("reading the token: %w", err)
			}
			if len(data) > identity.MaxTokenBytes {
				return fmt.Errorf("%w: the token is larger than %d bytes", identity.ErrInvalid, identity.MaxTokenBytes)
			}
			token, err := textfile.Value(data)
			if err != nil {
				return fmt.Errorf("%w: reading the token: %w", identity.ErrInvalid, err)
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), w.timeout)
			defer cancel()
			return w.connect(ctx, func(c *workloadapi.Client) error {
				svid, err := c.ValidateJWTSVID(ctx, string(token), audience)
				if err != nil {
					return err
				}
				row := map[string]any{
					"spiffe_id": svid.ID.String(), "expires_at": svid.Expiry.UTC(), "claims": svid.Claims,
				}
				return w.out.Print(cmd.OutOrStdout(), row, func() cli.Table {
					return cli.Table{
						Rows: [][]string{
							{"valid", svid.ID.String()}, {"expires", svid.Expiry.UTC().Format(time.RFC3339)},
							{"audience", strings.Join(svid.Audience, ", ")},
						},
					}
				})
			})
		},
	}
	w.flags(cmd)
	cmd.Flags().StringVar(&audience, "audience", "", "the audience that the token must have")
	return cmd
}
