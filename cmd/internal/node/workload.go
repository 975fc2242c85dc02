package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/localsocket"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

const endpointHelp = "Workload API: unix:///PATH or tcp://IP:PORT (default $SPIFFE_ENDPOINT_SOCKET, " +
	config.DefaultAgentSocket + ", or that of countersign dev)"

// workload holds the settings that all Workload API commands share.
type workload struct {
	endpoint string
	timeout  time.Duration
	out      cli.Output
	direct   direct // of secret, transit and cloud
}

func (w *workload) flags(cmd *cobra.Command) {
	w.connectionFlags(cmd)
	w.out.Flag(cmd)
}

func (w *workload) connectionFlags(cmd *cobra.Command) {
	cmd.PersistentFlags().StringVar(&w.endpoint, "endpoint", "", endpointHelp)
	cmd.PersistentFlags().DurationVar(&w.timeout, "timeout", 10*time.Second, "how long a call may take")
	cli.ReadFlags(cmd.PersistentFlags(), cli.AsEndpoint, "endpoint")
}

// connect opens a client and calls f; errors of the Workload API come back as sentinels.
func (w *workload) connect(ctx context.Context, f func(*workloadapi.Client) error, options ...grpc.DialOption) error {
	addr, err := endpoint(w.endpoint)
	if err != nil {
		return err
	}
	client, err := workloadapi.New(ctx, workloadapi.WithAddr(addr), workloadapi.WithDialOptions(options...))
	if err != nil {
		return fmt.Errorf("connecting to %s: %w", addr, err)
	}
	defer client.Close()
	err = api.FromStatus(f(client))
	switch {
	case errors.Is(err, identity.ErrUnavailable):
		return localsocket.Explain("agent", addr, "", err)
	case errors.Is(err, identity.ErrDenied) && w.direct.on: // this agent ends with the command
		return fmt.Errorf("the agent at %s: %w", addr, err)
	case errors.Is(err, identity.ErrDenied):
		return fmt.Errorf("the agent at %s: %w. To see this process's selectors and identities, run: "+
			"`countersign-agent explain --endpoint %s`", addr, err, shellword.Quote(addr))
	}
	return err
}

// completeTime limits how long shell completion waits for the agent.
const completeTime = 2 * time.Second

// completeIDs asks the agent for the caller's identities. It returns nothing after a timeout, because a shell cannot
// show an error.
func (w *workload) completeIDs(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	ctx, cancel := context.WithTimeout(cmd.Context(), completeTime)
	defer cancel()
	var out []string
	_ = w.connect(ctx, func(c *workloadapi.Client) error {
		x, err := c.FetchX509Context(ctx)
		if err != nil {
			return err
		}
		for _, s := range x.SVIDs {
			out = append(out, s.ID.String())
		}
		return nil
	})
	return out, cobra.ShellCompDirectiveNoFileComp
}

// endpoint returns the Workload API address from the flag or the environment, or else a default socket.
func endpoint(explicit string) (string, error) {
	from := "--endpoint"
	if explicit == "" {
		explicit, from = os.Getenv("SPIFFE_ENDPOINT_SOCKET"), "SPIFFE_ENDPOINT_SOCKET"
	}
	if explicit != "" {
		if err := localsocket.CheckEndpoint(explicit); err != nil {
			return "", fmt.Errorf("%s: %w", from, err)
		}
		return explicit, nil
	}
	candidates := []string{config.DefaultAgentSocket}
	if dir, err := localsocket.DevDir(); err == nil {
		candidates = append(candidates, filepath.Join(dir, "agent.sock"))
	}
	if found, ok := localsocket.Find(candidates); ok {
		return "unix://" + found, nil
	}
	return "", fmt.Errorf(
		"%w: no agent socket found at %s. Set SPIFFE_ENDPOINT_SOCKET=unix:///PATH, or start a development agent: "+
			"`countersign dev`",
		identity.ErrUnavailable, strings.Join(candidates, " or "))
}
