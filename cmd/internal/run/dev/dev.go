// Package dev runs a member and an agent in one process, for countersign dev.
package dev

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	adminv1 "countersign.io/countersign/api/admin/v1"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/member"
)

// startTimeout keeps a start that is stuck from blocking a test job. A start normally takes less than a second.
const startTimeout = 3 * time.Minute

// Domain is a trust domain for development. Run fills in the directory, the trust domain and the addresses.
type Domain struct {
	Dir         string // empty: below the user's home folder
	TrustDomain string // empty: that of Dir, or else that of Files, or else DefaultTrustDomain
	AgentSocket string // empty: in Dir
	// Each address is host:port. An empty one means the default port if that is free, and otherwise any port.
	Listen, Health, AgentHealth string
	Version, LogLevel           string

	// Files, if not nil, are applied at the start, in place of the entry for the user's own processes.
	Files *manifest.Input
	// Report shows the user what became of Files, and returns an error if there are faults.
	Report func(*adminv1.ApplyResponse) error
	// Ready is called once workloads can get identities. Its paths are absolute.
	Ready func(dir, adminSocket, agentSocket string)
}

// Run runs the member and the agent until ctx ends.
func (d *Domain) Run(ctx context.Context, log *slog.Logger) error {
	if err := d.resolve(); err != nil {
		return err
	}

	ports, err := d.openPorts()
	if err != nil {
		return err
	}
	defer ports.close()

	server, agent, err := d.configure()
	if err != nil {
		return err
	}
	d.TrustDomain = server.TrustDomain // in its normal spelling

	if err := d.checkTrustDomain(); err != nil {
		return err
	}
	if err := d.checkFiles(); err != nil {
		return err
	}
	if err := d.createDir(); err != nil {
		return err
	}

	return d.serve(ctx, server, agent, ports, log)
}

// serve starts the member, writes the records, and then starts the agent. Because of that order, the first state that
// the agent receives already has the records.
func (d *Domain) serve(ctx context.Context, server *config.Server, agent *config.Agent, ports *ports,
	log *slog.Logger) error {
	g, ctx := errgroup.WithContext(ctx)
	issuing, connected := make(chan struct{}), make(chan struct{})
	restarted := d.hasData()

	// The member stops after the agent, which hands over its last audit records.
	memberCtx, stopMember := context.WithCancel(context.WithoutCancel(ctx))
	defer stopMember()
	g.Go(func() error {
		err := member.Run(memberCtx, server, member.Options{
			Version: d.Version, Log: log, QuickRotation: true, Development: true, Listen: ports.take,
			Ready: func() { close(issuing) },
		})
		if err != nil && restarted && !retry.Closed(issuing) {
			return d.explainRestart(err)
		}
		return err
	})

	g.Go(func() error {
		defer stopMember()
		select {
		case <-ctx.Done():
			return nil
		case <-issuing:
		}

		err := d.writeRecords(ctx, agent)
		if err == nil {
			err = d.runAgent(ctx, agent, runagent.Options{
				Version: d.Version, Log: log, Listen: ports.take, Connected: func() { close(connected) },
			})
		}
		if ctx.Err() != nil && !retry.Closed(connected) {
			return nil // to be stopped during the start is no failure
		}
		return err
	})

	g.Go(func() error {
		select {
		case <-ctx.Done():
		case <-connected:
			d.Ready(d.Dir, server.AdminSocket, agent.Socket)
		case <-time.After(startTimeout):
			return fmt.Errorf("%w: the development CA did not start within %v. To see why, add --log info. %s",
				identity.ErrUnavailable, startTimeout, d.startOver())
		}
		return nil
	})
	return g.Wait()
}

func (d *Domain) runAgent(ctx context.Context, agent *config.Agent, o runagent.Options) error {
	if d.AgentSocket == "" { // a directory that is shared with others gets nothing but the socket
		healthFile := runagent.HealthFile(agent.Socket)
		if err := durable.WriteFile(healthFile, []byte(agent.Health), 0o600); err != nil {
			return fmt.Errorf("saving the agent's health address: %w", err)
		}
		defer func() { _ = os.Remove(healthFile) }() // the next start replaces a file that is left
	}
	return runagent.Run(ctx, agent, o)
}

// configure generates the settings of the member and of the agent.
func (d *Domain) configure() (*config.Server, *config.Agent, error) {
	// Every rotation here taints the old authority, after which check wants a new backup. With a backup.dir the member
	// makes that itself.
	server, err := config.ParseServer("(countersign dev)", fmt.Appendf(nil, `version: 1
trust_domain: %q
name: dev
data_dir: %q
listen: %q
admin_socket: %q
health: %q
log: {level: %q}
backup: {dir: %q, keep: 1}
`, d.TrustDomain, d.dataDir(), d.Listen, d.adminSocket(), d.Health, d.LogLevel, filepath.Join(d.dataDir(), "backups")))
	if err != nil {
		return nil, nil, inTermsOfFlags(err, map[string]string{
			"trust_domain": "--trust-domain", "listen": "--listen", "health": "--health", "log.level": "--log",
		})
	}

	// The token may still name the port of the last run, so the configuration names the member. A laptop sleeps for
	// longer than the agent's SVID lasts, and the token is spent by then, so the agent needs a persistent key.
	agent, err := config.ParseAgent("(countersign dev)", fmt.Appendf(nil, `version: 1
trust_domain: %q
servers: [%q]
attest: {join_token_file: %q}
socket: %q
state_dir: none
key_file: %q
sds_without_header: true
health: %q
`, d.TrustDomain, server.Advertise, filepath.Join(d.Dir, "join"),
		cmp.Or(d.AgentSocket, filepath.Join(d.Dir, "agent.sock")), filepath.Join(d.Dir, "agent.key"), d.AgentHealth))
	return server, agent, inTermsOfFlags(err, map[string]string{"socket": "--agent-socket", "health": "--agent-health"})
}
