package member

import (
	"cmp"
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/hsm"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/sealkey"
)

// This file lists the outside dependencies that a member's settings name. Package server adds those of the records.

func sealKeyID() probe.ID   { return probe.ID{Kind: probe.SealKey, Name: "seal.key"} }
func caKeyID() probe.ID     { return probe.ID{Kind: probe.CAKey, Name: "ca.key"} }
func backupDirID() probe.ID { return probe.ID{Kind: probe.Backup, Name: "backup.dir"} }
func backupKeyID() probe.ID { return probe.ID{Kind: probe.Backup, Name: "backup.key"} }
func collectorID() probe.ID { return probe.ID{Kind: probe.AuditCollector, Name: "audit.syslog"} }

func (m *member) probeSettings() server.Probes {
	return server.Probes{
		Monitor: &m.probes, Own: m.dependencies, Upstream: m.upstreamDependency, FetchBundle: m.fetchBundle,
		OwnToken: joinToken(m.c),
		Degraded: func() []string { return append(m.keyringTrouble(), m.collectorTrouble()...) },
	}
}

func (m *member) dependencies() []probe.Dependency {
	c := m.c
	all := []probe.Dependency{{
		ID: sealKeyID(), Local: sealkey.IsFile(c.Seal.Key), Try: m.trySealKey,
		Version: probe.FileVersions(pinFile(c.Seal.Key), m.data.File("keyring")) + vaultVersion(c.Seal.Vault),
	}}
	if c.CA.Key != "" {
		version := probe.FileVersions(pinFile(c.CA.Key))
		for _, a := range m.signingAuthorities() {
			version += a.ID
		}
		all = append(all, probe.Dependency{ID: caKeyID(), Version: version, Try: m.tryCAKeys})
	}
	if m.backups != nil {
		all = append(all, probe.Dependency{
			ID: backupDirID(), Local: !config.IsBucket(c.Backup.Dir),
			Try:     m.beforeBackup(m.tryBackupDir),
			Version: probe.FileVersions(c.Backup.CredentialsFile, c.Backup.CAFile),
		})
	}
	if m.backups != nil && c.Backup.Key != "" && c.Backup.Key != c.Seal.Key {
		all = append(all, probe.Dependency{
			ID: backupKeyID(), Local: sealkey.IsFile(c.Backup.Key),
			Version: probe.FileVersions(pinFile(c.Backup.Key)) + vaultVersion(c.Seal.Vault),
			Try:     m.beforeBackup(m.tryBackupKey),
		})
	}
	if s := c.Audit.Syslog; s != nil {
		all = append(all, probe.Dependency{
			ID: collectorID(), Version: probe.FileVersions(s.CAFile, s.CertFile, s.KeyFile), Try: m.tryCollector,
		})
	}
	return append(all, m.nameDependencies(m.otherAddresses())...)
}

func (m *member) upstreamDependency() probe.UpstreamCA {
	d := probe.UpstreamCA{Try: m.tryUpstream}
	switch u := m.c.CA.Upstream; {
	case u.Disk != nil:
		d.Local = filepath.IsAbs(u.Disk.KeyFile)
		d.Version = probe.FileVersions(u.Disk.CertFile, u.Disk.RootsFile, pinFile(u.Disk.KeyFile))
	case u.Vault != nil:
		d.Version = vaultVersion(&u.Vault.Vault)
	}
	return d
}

// tryRoots is the probe of an upstream that can only be asked for its roots.
func tryRoots(up authority.Upstream) func(context.Context) ([][]byte, error) {
	return func(ctx context.Context) (roots [][]byte, result error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		err := up.Follow(ctx, nil, func(above *identity.Above, err error) {
			if above != nil {
				roots = above.X509
			}
			result = cmp.Or(err, probe.NotVerified.Because("the roots can be read; only a renewal tests signing"))
			cancel()
		})
		return roots, cmp.Or(result, err, ctx.Err())
	}
}

// tryBackupDir tests that the next backup can be written, and that the last one is still there.
func (m *member) tryBackupDir(ctx context.Context) error {
	if err := backups.Probe(ctx, m.c.Backup); err != nil {
		return err
	}
	_, err := m.backups.FindNewest(ctx)
	return err
}

// beforeBackup leaves the finding to the schedule once a real backup has failed too.
func (m *member) beforeBackup(try func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		err := try(ctx)
		if m.backups.Health() != nil {
			return probe.Reported.On(err)
		}
		return err
	}
}

// tryCollector connects to the collector and sends nothing, unless the audit log is already retrying.
func (m *member) tryCollector(ctx context.Context) error {
	if err := m.audit.Ready(); err != nil && namesCollector(err.Error()) { // the member has stopped issuing
		return probe.Reported.On(err)
	}
	if troubles := m.collectorTrouble(); len(troubles) > 0 {
		return errors.New(troubles[0])
	}
	sink, err := newSyslogSink(m.c.Audit.Syslog, m.c.Name)
	if err != nil {
		return err
	}
	defer sink.Close()
	return sink.Write(ctx, nil)
}

// collectorUsed receives the outcomes of the audit log's own connection.
func (m *member) collectorUsed(ctx context.Context, err error) {
	if a := m.c.Audit; a.Syslog.Required || a.File.Off {
		err = probe.Reported.On(err)
	}
	m.probes.Used(ctx, collectorID(), err)
}

// namesCollector reports whether a problem of the audit log is about the collector. Each names its sink's setting.
func namesCollector(problem string) bool { return strings.Contains(problem, collectorID().Name) }

func (m *member) collectorTrouble() []string {
	return slices.DeleteFunc(m.audit.Degraded(), func(problem string) bool { return !namesCollector(problem) })
}

func (m *member) countFailingDependencies() (n int) {
	for _, r := range m.probes.Results() {
		if r.Lasting {
			n++
		}
	}
	return n
}

func isCloudSigner(uri string) bool {
	scheme, _, _ := strings.Cut(uri, ":")
	return slices.Contains([]string{"awskms", "cloudkms", "azurekms"}, scheme)
}

// pinFile returns the file with the PIN of a key in an HSM, and nothing for any other key.
func pinFile(uri string) string {
	u, _ := hsm.ParseURI(uri)
	return u.PINSource
}

func vaultVersion(v *config.Vault) string {
	switch {
	case v == nil:
		return ""
	case v.AppRole != nil:
		return probe.FileVersions(v.CAFile, v.AppRole.SecretIDFile)
	case v.Kubernetes != nil:
		return probe.FileVersions(v.CAFile, sealkey.VaultConfig(v).Kubernetes.TokenPath)
	}
	return probe.FileVersions(v.CAFile, v.TokenFile)
}
