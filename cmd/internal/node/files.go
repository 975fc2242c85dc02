package node

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/localsocket"
	runfiles "countersign.io/countersign/cmd/internal/run/files"
	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/files"
)

func filesCommand() *cobra.Command {
	var path string
	var once bool
	w := &workload{}
	cmd := &cobra.Command{
		Use: "files -c FILE", Short: "Keep identities in files, and tell programs to reload them", Args: cobra.NoArgs,
		Long: `Keep identities in files, and tell programs to reload them.

The files are PEM, PKCS#12, JKS, JWTs, JWKS or a SPIFFE bundle map. A reload is a signal, a command or an HTTP request,
and is repeated until it works. A file that another program removes or changes is written again within a second. FILE
is YAML, as in docs/consumers/files.md, or spiffe-helper's configuration file.`,
		Example: `  countersign-agent files -c /etc/web/files.yaml
  countersign-agent files -c helper.conf --once`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if path == "" {
				return fmt.Errorf("%w: --config is required. Give the configuration file that lists the files to write",
					identity.ErrInvalid)
			}
			reports := reporter.New(func() (string, error) { return endpoint(w.endpoint) })
			defer reports.Start(cmd.Context(), cli.IsTerminal(cmd.ErrOrStderr()))()
			c, err := runfiles.Load(path)
			if err != nil {
				reports.Note("start", reporter.OfSettings(path, err))
				return err
			}
			if w.endpoint == "" && c.Endpoint != "" {
				if err := localsocket.CheckEndpoint(c.Endpoint); err != nil {
					return fmt.Errorf("configuration %s: %w", path, err)
				}
				w.endpoint = c.Endpoint
			}
			ctx, cancel := context.WithCancel(cmd.Context())
			defer cancel()
			if c.Once = c.Once || once; c.Once {
				defer time.AfterFunc(w.timeout, cancel).Stop()
			}
			log := cli.Logger(cmd.ErrOrStderr(), config.Log{Level: c.LogLevel})
			return w.connect(ctx, func(client *workloadapi.Client) error {
				return runfiles.Run(ctx, c, client, ownNotifier(log), reports, log)
			}, api.JSONRootsOnly(), runfiles.WithHeaders())
		},
	}
	cmd.Flags().StringVarP(&path, "config", "c", "", "the configuration file")
	cmd.Flags().BoolVar(&once, "once", false, "write the files once and exit, without reloading any program")
	cmd.Flags().StringVar(&w.endpoint, "endpoint", "", endpointHelp)
	cmd.Flags().DurationVar(&w.timeout, "timeout", time.Minute, "how long --once waits for the identity")
	cli.ReadFlags(cmd.Flags(), cli.AsEndpoint, "endpoint")
	cli.Service(cmd)
	return cmd
}

func publishedX509(x *workloadapi.X509Context) ([]files.File, error) {
	return runfiles.Standard(x.DefaultSVID(), x.Bundles)
}
