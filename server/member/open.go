package member

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"strings"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/ca/kmskey"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store"
)

// This file opens the data folder, and starts the replicated state.

// open makes the parts that need no other member, except to join.
func (m *member) open(ctx context.Context) error {
	c := m.c
	var err error
	if m.home, err = m.newHome(); err != nil {
		return err
	}
	var f *former
	if c.Kubernetes.Forms() {
		if f, err = newFormer(c, m.home, m.version, m.log); err != nil {
			return err
		}
		m.forming.Store(f)
	}
	if m.data, err = m.openDataDir(ctx, f); err != nil {
		return err
	}
	m.forming.Store(nil)
	m.closers = append(m.closers, m.data)
	m.td, m.firstKeyFile = m.data.TrustDomain, sealkey.FirstBackupKey(c)
	if m.data.Vault != nil {
		m.run(context.WithoutCancel(ctx), m.data.Vault.Run)
	}
	if err := m.data.OpenMemberKey(m.log); err != nil {
		return err
	}
	if m.store, err = store.Open(store.Config{Dir: m.data.File("state"), TrustDomain: m.td, Log: m.log}); err != nil {
		return err
	}
	m.closers = append(m.closers, m.store)
	if m.ca, err = ca.New(ca.Config{
		TrustDomain: m.td, MemberName: c.Name, X509TTL: c.X509TTL, JWTTTL: c.JWTTTL,
		JWTIssuer:     cmp.Or(c.OIDC.Issuer, c.JWTIssuer),
		BasisAudience: m.c.VaultAPI.AudienceIn(m.td.Name()),
		MemberKey:     m.data.MemberKey.Private, NameConstraint: c.CA.NameConstraint, Now: m.hooks.now, Log: m.log,
		CheckX509ID: m.store.CheckNoPowerInSPIRE, Mark: m.markSVID, Stamp: m.store.Stamp,
		HashedSubject: c.X509HashedSubject,
	}); err != nil {
		return err
	}
	if err := m.openAudit(); err != nil {
		return err
	}
	m.run(context.WithoutCancel(ctx), m.audit.Run) // it outlives what is recorded in it
	if err := m.loadKnown(); err != nil {
		return err
	}
	m.pods, err = kube.New(kube.Config{
		Log: m.log, Now: m.hooks.now, OpenToken: m.openKubeToken, Dial: m.dialKube,
		HomeCluster: m.c.Kubernetes.Cluster, HomeKubeconfig: m.c.Kubernetes.Kubeconfig, HomePod: m.c.Kubernetes.Forms(),
	})
	if err != nil {
		return err
	}
	m.tls = mtls.Config{
		TrustDomain: m.td, Certificate: m.certificate, Bundle: m.store.Bundle, Authorities: m.store.Authorities,
		MemberKeys: m.memberKeys, Now: m.hooks.now,
	}
	m.port, err = rpc.NewListener(rpc.ListenConfig{
		TCP: m.tcp, TLS: mtls.Server(m.tls), Downstream: m.isDownstream, Admin: m.isAdmin, Log: m.log,
		Session: m.hasSession, Origins: m.origins, Starting: m.isStarting, Distrusted: m.noteDistrust,
	})
	return err
}

// loadKnown loads the saved trust into the store and the CA. They need it while the state is missing or older.
func (m *member) loadKnown() error {
	known, err := m.data.LoadKnown(m.log.Error)
	if err != nil {
		return err
	}
	m.store.Know(known)
	if err := m.compromised.Load(m.data.File(distrust.FileName)); err != nil {
		return err
	}
	if err := m.loadRevocations(); err != nil {
		return err
	}
	if all := m.store.Authorities(); len(all) > 0 {
		if err := m.ca.SetAuthorities(all, m.openKey); err != nil { // /ready says so, too
			m.log.Warn("this member starts without a usable authority, and cannot sign yet; trying again",
				"error", err)
		}
	}
	return nil
}

// saveKnown writes the state's trust to disk. A crash before that costs little: the others recognize this member by its
// lasting key.
func (m *member) saveKnown() (err error) {
	m.savingKnown.Lock()
	defer m.savingKnown.Unlock()
	listErr := errors.Join(m.compromised.Save(m.data.File(distrust.FileName)), m.saveRevocations())
	defer func() { err = errors.Join(err, listErr) }() // the authorities are saved regardless
	known := m.store.Known()
	if known.Revision == m.savedRevision {
		return nil
	}
	if err := m.data.SaveKnown(known); err != nil {
		return err
	}
	m.savedRevision = known.Revision
	return nil
}

// certificate returns this member's certificate from an authority or, failing that, the self-signed one, which only
// members recognize.
func (m *member) certificate() (*tls.Certificate, error) {
	if c, err := m.ca.MemberCertificate(); err == nil {
		return c, nil
	}
	return m.data.MemberKey.SelfSigned, nil
}

// replicatedState gives the server all reads and commands of the store.
type replicatedState struct {
	*store.Store
	*store.Writer
}

// openRaft opens the log in the data folder, with the store as its state machine. The caller's settings say how the
// node deals with other members.
func (m *member) openRaft(c raft.Config) (err error) {
	c.ID, c.Address, c.Dir, c.Log = m.c.Name, m.c.Advertise, m.data.File("raft"), m.log
	c.Machine, c.Check = m.store, store.Check
	c.Listener = m.port.Raft()
	c.Peer = func(conn net.Conn) string { return mtls.PeerMember(m.td, conn) }

	if m.node, err = raft.Open(c); err != nil {
		return err
	}
	m.closers = append(m.closers, m.node)
	return nil
}

// replicate starts raft, and makes what writes through it.
func (m *member) replicate(ctx context.Context) error {
	c := m.c
	err := m.loadSavedCopies()
	if err != nil {
		return err
	}
	m.upgradedAt, err = datadir.UpgradedAt(m.data.File("hold.json"),
		datadir.HoldProgram{Release: m.version, Level: m.highestLevel}, m.hooks.now().UTC())
	if err != nil {
		m.log.Warn("cannot record when this member was upgraded; the feature level may rise later than planned",
			"error", err)
	}
	err = m.openRaft(raft.Config{
		Dial: m.dial, Info: m.info,
		Peers: c.Cluster.Peers, RemoveDeadAfter: max(0, c.Cluster.RemoveDeadAfter), Bootstrap: m.data.Bootstrapped(),
		DivergedDir: m.data.File(divergedDir), SaveWithCopy: m.completeCopy, Rebuilt: m.afterRebuild,
		SnapshotThreshold: m.hooks.snapshotThreshold, SnapshotInterval: m.hooks.snapshotInterval,
		TrailingLogs: m.hooks.trailingLogs, Proposed: m.timings.proposed, Applied: m.timings.applied,
		Impaired: m.impaired, Witness: m.data.File("applied"), BeforeAppend: m.beforeWrite,
		HeartbeatTimeout: m.hooks.heartbeatTimeout,
		// An election must not take longer than members may be stale.
		MaxHeartbeatTimeout: min(raft.DefaultMaxHeartbeatTimeout, c.MaxStaleness/2),
	})
	if err != nil {
		return err
	}
	if err := m.data.MarkStarted(); err != nil {
		return err
	}
	if m.node.Agreement().Rebuilding { // earlier backups may be of the discarded history
		if err := m.data.SaveBackupRevision(0); err != nil {
			return err
		}
	}
	m.backedUp.Store(m.data.BackupRevision())
	up, err := m.upstream(ctx)
	if err != nil {
		return err
	}
	fed, fetchExports, err := m.federation()
	if err != nil {
		return err
	}
	seen := m.data.LastSeen(m.log)
	m.server, err = server.New(server.Config{
		Self: peers.Self{
			TrustDomain: m.td, MemberID: c.Name, Version: m.version, Level: m.highestLevel,
			MaxStaleness: c.MaxStaleness, Now: m.hooks.now, Log: m.log, LogLevel: m.level, Tracer: m.tracer,
			Compromised: &m.compromised, Key: m.data.MemberKey.Public,
		},
		Ports: server.Ports{
			Agents: m.port.Agents(), Guests: m.port.Guests(), Admins: m.port.Admins(), Candidates: m.port.Candidates(),
			Admin: m.admin, AdminRoles: m.adminRoles(), Timer: m.timings.work,
			Limits: rpc.Limits{Origins: m.origins},
		},
		Issuing: server.Issuing{
			Pods: m.pods, Verifier: m.pods,
			X509TTL: c.X509TTL, JWTTTL: c.JWTTTL, ForgetAgentsAfter: max(0, c.Cluster.ForgetAgentsAfter),
			MeshCluster: c.Kubernetes.MeshCluster(), WIT: c.Drafts.WIT, MaxSecretTTL: c.MaxSecretTTL,
		},
		NodeVerifiers: m.nodeVerifiers,
		ACME:          m.acmeSettings(),
		Disk: server.Disk{
			Keep: m.saveKnown, IssuedUntil: m.data.IssuedUntil(m.log), KeepIssued: m.data.SaveIssued,
			Clock: clock.Source{
				Seen: seen, Keep: m.data.SaveTime, Uptime: m.simulatedUptime, Recovered: m.data.RecoveryPending(),
				Trusted: m.development,
			},
			Backup: m.saveRequested, BackupStored: m.backupStored, Degraded: m.degraded,
			BackupWithKey: m.saveWithKey, BackupKey: m.backupKeyFingerprint, IsSealKey: m.isSealKey,
		},
		Authority: server.Authorities{
			KeySettings: authority.KeySettings{
				Open: m.openKey, X509Key: m.x509Key(), NewX509Key: m.newX509Key(), AuthorityTTL: c.CA.TTL,
				X509Algorithm: identity.Algorithm(c.CA.Algorithm), JWTAlgorithm: c.CA.JWTKeyType(),
				NameConstraint: c.CA.NameConstraint,
				CheckCreate:    func(alg identity.Algorithm) error { return kmskey.CheckCreate(c.CA.Key, alg) },
			},
			Upstream: up, PublishAhead: m.publishAhead, Uploaded: m.newPublisher(), KubeletsNeed: m.mounts.TimeLeft,
			Settle: c.CA.Settle, ConnectUpstream: m.connectUpstream,
			Names: authority.Names{ACMEHost: m.certifiedACMEHost(), HashedSubject: c.X509HashedSubject},
			Holders: server.Holders{
				ACMEFetchTime: c.ACMEServer.PublishAhead,
				OIDCIssuer:    c.OIDC.Issuer, OIDCFetchTime: m.publishAhead(identity.AuthorityJWT),
				Kubelets: m.requestingKubelets(), KeyInToken: strings.HasPrefix(c.CA.Key, "pkcs11:"),
				CAFiles: m.readCAFiles,
			},
			Rotating: authority.Rotating{
				Enabled: true, Manual: c.CA.Rotation == config.RotationManual, Quick: m.quickRotation,
			},
		},
		State:   replicatedState{m.store, m.store.Writer(m.node)},
		Cluster: m.cluster(), CA: m.ca, Audit: m.audit,
		Sealing: m.sealing(), Federation: fed, FetchExports: fetchExports, Home: m.homeConfig(),
		Checks:       m.checks(),
		Development:  m.development,
		OpenDatabase: m.openDatabase,
		Probes:       m.probeSettings(),
		Debug:        m.debug,
	})
	if err == nil {
		m.backups, err = m.newBackupSchedule()
	}
	return err
}
