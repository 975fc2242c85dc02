package member

import (
	"context"
	"crypto"
	"fmt"

	"countersign.io/countersign/ca/upstream"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/member/sealkey"
	"countersign.io/countersign/server/authority"
)

// upstream makes the configured upstream, if any. It makes no call, so a member starts while the upstream is down.
func (m *member) upstream(ctx context.Context) (authority.Upstream, error) {
	switch u := m.c.CA.Upstream; {
	case m.simulatedUpstream != nil:
		return m.simulatedUpstream, nil
	case u.Disk != nil:
		return upstream.NewDisk(upstream.DiskConfig{
			CertFile: u.Disk.CertFile, KeyFile: u.Disk.KeyFile, RootsFile: u.Disk.RootsFile,
			OpenKey:        m.openUpstreamKey,
			Now:            m.hooks.now,
			NameConstraint: m.c.CA.NameConstraint,
		})
	case u.Vault != nil:
		client, err := vault.New(sealkey.VaultConfig(&u.Vault.Vault))
		if err != nil {
			return nil, fmt.Errorf("%w: ca.upstream.vault: %w", identity.ErrInvalid, err)
		}
		m.upstreamVault = client
		m.closers = append(m.closers, client)
		if u.Vault.TokenFile != "" && !dryrun.Active(ctx) { // it must last until this member leads
			m.run(context.WithoutCancel(ctx), client.Run)
		}
		engine, err := upstream.NewVault(client, u.Vault.PKI)
		if err != nil {
			return nil, err
		}
		engine.NameConstraint = m.c.CA.NameConstraint
		return engine, nil
	case u.Countersign != nil:
		above, err := upstream.NewCountersign(upstream.CountersignConfig{
			TrustDomain: m.td, Servers: u.Countersign.Servers, Socket: u.Countersign.Socket,
			CheckChains: m.compromised.CheckChains, Dial: m.dialer.Connect,
		})
		if err != nil {
			return nil, err
		}
		m.connectUpstream = above.Connect
		return above, nil
	case u.Google != nil:
		return upstream.NewGoogle(ctx, upstream.GoogleConfig{
			Authority: u.Google.Authority, Credentials: u.Google.Credentials, NameConstraint: m.c.CA.NameConstraint,
		})
	}
	return nil, nil
}

func (m *member) openUpstreamKey(ctx context.Context, uri string, public crypto.PublicKey) (crypto.Signer, error) {
	key, err := m.openSigner(ctx, uri, public)
	if err != nil {
		return nil, err
	}
	return key.Signer, nil
}
