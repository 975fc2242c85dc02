// Package dev runs a member and an agent in one process, for countersign dev.
package dev

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/localsocket"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/member"
)

// Domain is a trust domain for development.
type Domain struct {
	Dir                         string // empty: below the user's home folder
	TrustDomain                 string
	Listen, Health, AgentHealth string // host:port
	Version, LogLevel           string
	// Ready is called once workloads can get identities. Its paths are absolute.
	Ready func(dir, adminSocket, agentSocket string)
}

// Run runs the member and the agent until ctx ends.
func (d *Domain) Run(ctx context.Context, log *slog.Logger) error {
	if d.Dir == "" {
		var err error
		if d.Dir, err = localsocket.DevDir(); err != nil {
			return err
		}
	}
	dir, err := filepath.Abs(d.Dir)
	if err != nil {
		return fmt.Errorf("finding --data: %w", err)
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o700); err != nil {
		return fmt.Errorf("creating the data directory: %w", err)
	}
	if err := durable.PrivateDir(dir); err != nil {
		return fmt.Errorf("creating the data directory: %w", err)
	}
	// Every rotation here taints the old authority, after which check wants a new backup. With a backup.dir the member
	// makes that itself.
	data := filepath.Join(dir, "data")
	server, err := config.ParseServer("(countersign dev)", fmt.Appendf(nil, `version: 1
trust_domain: %q
name: dev
data_dir: %q
listen: %q
admin_socket: %q
health: %q
log: {level: %q}
backup: {dir: %q, keep: 1}
`, d.TrustDomain, data, d.Listen, filepath.Join(dir, "admin.sock"), d.Health, d.LogLevel,
		filepath.Join(data, "backups")))
	if err != nil {
		return inTermsOfFlags(err)
	}
	g, ctx := errgroup.WithContext(ctx)
	up := make(chan struct{})
	g.Go(func() error {
		return member.Run(ctx, server, member.Options{
			Version: d.Version, Log: log, QuickRotation: true, Ready: func() { close(up) },
		})
	})
	g.Go(func() error {
		select {
		case <-ctx.Done():
			return nil
		case <-up:
		}
		return d.agent(ctx, dir, server, log)
	})
	return g.Wait()
}

// agent runs the agent half once the member issues.
func (d *Domain) agent(ctx context.Context, dir string, server *config.Server, log *slog.Logger) error {
	token := filepath.Join(dir, "join")
	if err := d.prepare(ctx, server.AdminSocket, token); err != nil {
		return err
	}
	// A laptop sleeps for longer than the agent's SVID lasts, and the token is spent by then. The agent returns with
	// its persistent key, which members refuse after a ban or an eviction. Each start is a new agent with a new key.
	key := filepath.Join(dir, "agent.key")
	if err := os.Remove(key); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("removing the previous agent's key: %w", err)
	}
	// The token may still name the port of the last run, so the configuration names the member.
	agent, err := config.ParseAgent("(countersign dev)", fmt.Appendf(nil, `version: 1
trust_domain: %q
servers: [%q]
attest: {join_token_file: %q}
socket: %q
state_dir: none
key_file: %q
sds_without_header: true
health: %q
`, d.TrustDomain, server.Advertise, token, filepath.Join(dir, "agent.sock"), key, d.AgentHealth))
	if err != nil {
		return err
	}
	healthFile := runagent.HealthFile(agent.Socket)
	if err := durable.WriteFile(healthFile, []byte(agent.Health), 0o600); err != nil {
		return fmt.Errorf("saving the agent's health address: %w", err)
	}
	defer func() { _ = os.Remove(healthFile) }() // the next start replaces a file that is left
	return runagent.Run(ctx, agent, runagent.Options{Version: d.Version, Log: log, Ready: func() {
		d.Ready(dir, server.AdminSocket, agent.Socket)
	}})
}

// prepare makes the agent's join token and the entry for the user's own processes.
func (d *Domain) prepare(ctx context.Context, socket, tokenFile string) error {
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return fmt.Errorf("connecting to the member: %w", err)
	}
	defer conn.Close()
	c := adminv1.NewAdminClient(conn)
	if err := awaitFirstLevel(ctx, c); err != nil {
		return err
	}
	res, err := c.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent})
	if err != nil {
		return fmt.Errorf("creating the agent's join token: %w", api.FromStatus(err))
	}
	if err := durable.WriteFile(tokenFile, []byte(res.Token), 0o600); err != nil {
		return fmt.Errorf("saving the agent's join token: %w", err)
	}
	name := "uid-" + strconv.Itoa(os.Getuid())
	if u, err := user.Current(); err == nil {
		if spiffeid.ValidatePathSegment(u.Username) == nil {
			name = u.Username
		}
	}
	_, err = c.CreateEntry(ctx, &adminv1.Entry{
		SpiffeId:  "spiffe://" + d.TrustDomain + "/user/" + name,
		Selectors: []string{"unix:uid:" + strconv.Itoa(os.Getuid()), "agent:kind:join_token"},
	})
	if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrExists) {
		return fmt.Errorf("creating the registration entry for your user: %w", err)
	}
	return nil
}

// awaitFirstLevel waits until a new cluster has left feature level 1, which it may do just after it begins to issue.
// An agent that joined earlier would have its key recorded only at its first renewal, and a sleep may come before that.
func awaitFirstLevel(ctx context.Context, c adminv1.AdminClient) error {
	for {
		status, err := c.ClusterStatus(ctx, &adminv1.Empty{})
		if err != nil {
			return fmt.Errorf("asking for the feature level: %w", api.FromStatus(err))
		}
		if status.Level > 1 {
			return nil
		}
		if !retry.Sleep(ctx, 20*time.Millisecond) {
			return ctx.Err()
		}
	}
}

// inTermsOfFlags rewrites an error in the member's generated configuration, which the user has never seen.
func inTermsOfFlags(err error) error {
	if !errors.Is(err, identity.ErrInvalid) {
		return err
	}
	text := regexp.MustCompile(`line \d+: (trust_domain|listen|health)\b`).ReplaceAllString(err.Error(), "--$1")
	text = strings.NewReplacer("configuration (countersign dev):\n", "", identity.ErrInvalid.Error()+": ", "",
		"--trust_domain", "--trust-domain").Replace(text)
	return fmt.Errorf("%w: %s", identity.ErrInvalid, text)
}
