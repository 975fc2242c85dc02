package member

import (
	"cmp"
	"context"
	"crypto"
	"fmt"
	"reflect"

	"countersign.io/countersign/ca/upstream"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/member/sealkey"
)

// upstream makes the configured upstream, if any. It makes no call, so a member starts while the upstream is down.
func (m *member) upstream(ctx context.Context) (authority.Upstream, error) {
	switch u := m.c.CA.Upstream; {
	case m.simulatedUpstream != nil:
		m.tryUpstream = tryRoots(m.simulatedUpstream)
		return m.simulatedUpstream, nil
	case u.Disk != nil:
		files, err := upstream.NewDisk(upstream.DiskConfig{
			CertFile: u.Disk.CertFile, KeyFile: u.Disk.KeyFile, RootsFile: u.Disk.RootsFile,
			OpenKey:        m.openUpstreamKey,
			Now:            m.hooks.now,
			NameConstraint: m.c.CA.NameConstraint,
		})
		m.tryUpstream = func(ctx context.Context) ([][]byte, error) { return files.Probe(ctx, m.td) }
		return files, err
	case u.Vault != nil:
		client, err := m.upstreamVaultClient(ctx, &u.Vault.Vault)
		if err != nil {
			return nil, fmt.Errorf("%w: ca.upstream.vault: %w", identity.ErrInvalid, err)
		}
		m.upstreamVault = client
		engine, err := upstream.NewVault(client, u.Vault.PKI)
		if err != nil {
			return nil, err
		}
		engine.NameConstraint = m.c.CA.NameConstraint
		m.tryUpstream = func(ctx context.Context) ([][]byte, error) { return engine.Probe(ctx, m.td, m.hooks.now()) }
		return engine, nil
	case u.Countersign != nil:
		above, err := upstream.NewCountersign(upstream.CountersignConfig{
			TrustDomain: m.td, Servers: u.Countersign.Servers, Socket: u.Countersign.Socket,
			CheckChains: m.compromised.CheckChains, Dial: m.dialer.Connect,
		})
		if err != nil {
			return nil, err
		}
		m.connectUpstream, m.tryUpstream = above.Connect, above.Probe
		return above, nil
	case u.Google != nil:
		service, err := upstream.NewGoogle(ctx, upstream.GoogleConfig{
			Authority: u.Google.Authority, Credentials: u.Google.Credentials, NameConstraint: m.c.CA.NameConstraint,
		})
		m.tryUpstream = tryRoots(service)
		return service, err
	}
	return nil, nil
}

func (m *member) openUpstreamKey(ctx context.Context, uri string, public crypto.PublicKey) (crypto.Signer, error) {
	if dryrun.Active(ctx) {
		return nil, cmp.Or(preflightSigningKey(uri), dryrun.ErrStopped)
	}
	key, err := m.openSigner(ctx, uri, public)
	if err != nil {
		return nil, err
	}
	if !probe.Active(ctx) {
		m.probes.Accepted(probe.UpstreamID())
	}
	return key.Signer, nil
}

// upstreamVaultClient reuses the client of seal.vault if that has the same settings. With two clients each, three
// members would try an expired secret ID six times, and Vault locks the role at the fifth.
func (m *member) upstreamVaultClient(ctx context.Context, settings *config.Vault) (*vault.Client, error) {
	if m.data != nil && m.data.Vault != nil && reflect.DeepEqual(settings, m.c.Seal.Vault) {
		return m.data.Vault, nil
	}

	client, err := vault.New(sealkey.VaultConfig(settings))
	if err != nil {
		return nil, err
	}
	m.closers = append(m.closers, client)
	if !dryrun.Active(ctx) { // the token must last from probe to probe, and until this member leads
		m.run(context.WithoutCancel(ctx), client.Run)
	}
	return client, nil
}
