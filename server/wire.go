package server

import (
	"context"
	"crypto"
	"crypto/x509"
	"strings"

	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/diagnostics"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/admin/adminapi"
	"countersign.io/countersign/server/admin/apply"
	"countersign.io/countersign/server/admin/impact"
	"countersign.io/countersign/server/admin/login"
	"countersign.io/countersign/server/admin/scopes"
	"countersign.io/countersign/server/admin/search"
	"countersign.io/countersign/server/audit/anchors"
	"countersign.io/countersign/server/audit/export"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/authority/downstreams"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/migration"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks/recentuse"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/cluster/dataloss"
	"countersign.io/countersign/server/cluster/debugging"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/identities/acmeaccounts"
	"countersign.io/countersign/server/identities/admission"
	"countersign.io/countersign/server/identities/brokers"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/identities/nodecerts"
	"countersign.io/countersign/server/identities/providers"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/identities/revocations"
	"countersign.io/countersign/server/kube/kubedrift"
	"countersign.io/countersign/server/kube/kubejoin"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/mesh/directory"
	"countersign.io/countersign/server/mesh/intentions"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/databases"
	"countersign.io/countersign/server/secrets/secretcache"
	"countersign.io/countersign/server/secrets/secretholders"
	"countersign.io/countersign/server/secrets/transit"
)

// makeServices makes each service after the ones that it uses. The few calls in the other direction are closures.
// Every configuration passes through demand.
func (s *Server) makeServices(m *missingParts) (err error) {
	c, cluster := &s.cfg, s.cfg.Cluster.View()
	writes := write.New(c.State, demand(m, write.Config{
		RPC: func() *rpc.Server { return s.rpc }, Planner: func() *effects.Planner { return s.planner },
		ReadBarrier: cluster.ReadBarrier, TrustDomain: c.TrustDomain, Now: c.Now,
	}))
	s.providers = providers.New(demand(m, providers.Config{
		TrustDomain: c.TrustDomain, Store: c.State, State: c.State, Verifier: c.Verifier, Log: c.Log,
		Writes: writes,
	}))
	s.access, err = access.New(demand(m, access.Config{
		Self: c.Self, State: c.State, Cluster: cluster, AdminRoles: c.AdminRoles, Pods: c.Pods,
		LooseForProvider: s.providers.Loose,
	}))
	if err != nil {
		return err
	}
	demand(m, s.access.CredentialsConfig())
	s.scopes = scopes.New(demand(m, scopes.Config{
		TrustDomain: c.TrustDomain, State: c.State, Writes: writes, Now: c.Now, Checks: s.declaredChecks,
	}))
	s.recentUse = recentuse.New(demand(m, recentuse.Config{Now: c.Now, ReadLog: s.readOwnLog}))
	s.failing = s.newFailing(m)
	tracked := trackedAudit{c.Audit, s}
	s.rpc, err = rpc.New(demand(m, rpc.Config{
		Policy: s.access, Audit: tracked, ReadBarrier: cluster.ReadBarrier, Revision: c.State.Revision,
		Stored: s.storedNames, Limits: c.Limits, Operator: c.operator, Now: c.Now, Log: c.Log, Timer: c.Timer,
		Tracer: c.Tracer, Scoped: s.scopes.Rules(), AdmitChange: s.admitChange,
	}))
	if err != nil {
		return err
	}
	s.clock = clock.New(demand(m, clock.Config{
		Self: c.Self, State: c.State, Cluster: cluster, Source: c.Clock,
		Jumped:    func() { s.authority.WakeRotations(); s.databases.Reconsider() },
		Confirmed: func() { s.authority.WakeRotations(); s.authority.WakeUpstream(); s.databases.Reconsider() },
	}))
	s.ledger = livesvids.NewLedger(demand(m, livesvids.Config{
		State: c.State, Until: c.IssuedUntil, Keep: c.KeepIssued, X509TTL: c.X509TTL, JWTTTL: c.JWTTTL, Now: c.Now,
	}))
	s.partners, err = federations.New(demand(m, federations.Config{
		Self: c.Self, State: c.State, Cluster: cluster, RPC: s.rpc, Audit: c.Audit,
		Federation: c.Federation, Writes: writes, Probes: c.Probes.Monitor,
	}))
	if err != nil {
		return err
	}
	s.rollout = s.newHolders(m)
	s.issuance = issuance.New(demand(m, issuance.Config{
		Self: c.Self, State: c.State, CA: c.CA, RPC: s.rpc, Audit: tracked, Pods: c.Pods, Access: s.access,
		Ledger: s.ledger, Ready: s.Ready, X509TTL: c.X509TTL, JWTTTL: c.JWTTTL,
		Providers: s.providers, RecordHeld: s.ledger.RecordHeld, ReadBarrier: cluster.ReadBarrier,
		TokenRejected: s.failing.NoteRejectedToken,
		Federated: func(who rpc.Call, results []*workloadv1.X509Result) []*workloadv1.Bundle {
			return s.push.FederatedFor(who, results)
		},
	}))
	s.people = login.New(demand(m, login.Config{
		Self: c.Self, Store: c.State, Providers: c.State, Verifier: s.providers, Scopes: c.State,
		Issue: s.issuance.IssuePerson, Admit: s.rpc.Admit, Writes: writes,
		Revocations: c.State.Revocations,
	}))
	s.brokers = brokers.New(demand(m, brokers.Config{
		RPC: s.rpc, Credentials: s.access.Credentials(), Authorities: c.State.Authorities, Now: c.Now,
	}))
	s.accounts = acmeaccounts.New(demand(m, acmeaccounts.Config{
		Self: c.Self, Settings: c.ACME, Cluster: cluster, RPC: s.rpc, Audit: c.Audit, Access: s.access,
		Issuer: s.issuance, Ledger: s.ledger, Seal: c.Sealing.Seal, Open: c.Sealing.Open, Writes: writes,
		Store: c.State,
		Chain: func(a *identity.ACMEAccount) []string { return s.authority.AccountWarnings(a) },
		CheckKey: func(ctx context.Context, id string, key crypto.PublicKey) error {
			return s.revoking.CheckACMEKey(ctx, id, key)
		},
	}))
	s.refusals = s.newRefused(m)
	s.admission = admission.New(demand(m, admission.Config{
		Self: c.Self, State: c.State, CA: c.CA, RPC: s.rpc, Audit: c.Audit, Access: s.access,
		Issuer: s.issuance, Ledger: s.ledger, Ready: s.Ready,
		KeepsAgents: s.keepsAgents,
		Verifiers:   s.nodeVerifiers(),
		ReadBarrier: cluster.ReadBarrier,
	}))
	s.losses = dataloss.New(demand(m, dataloss.Config{
		State: c.State, ReadBarrier: cluster.ReadBarrier, Now: c.Now, Uptime: s.clock.Uptime, Log: c.Log,
	}))
	s.push = push.New(demand(m, push.Config{
		Self: c.Self, State: c.State, Access: s.access, Issuer: s.issuance, Partners: s.partners,
		Ready: s.readyAfterStart, Pods: c.Pods,
		Steady: s.clock.Steady, Audit: s.rpc, AgentChanged: func() { s.search.AgentChanged() },
		CheckProvided: s.providers.CheckWorkload,
		WorkloadOf:    issuance.WorkloadOf,
		CallFailed:    s.failing.NoteTraffic,
		AgentHello:    s.losses.Hear, InQuorum: s.hearsLeader,
	}))
	s.nodeCerts = &nodecerts.Checker{
		MemberID: c.MemberID, Roots: s.machineRoots(), Ask: s.push.NodeCertificates, Agent: c.State.Agent,
	}
	var homeCluster, homeNamespace string
	if h := c.Home; h.API != nil {
		homeCluster = h.Cluster
		homeNamespace, _, _ = strings.Cut(h.API.ConfigMapName(), "/")
	}
	s.directory = directory.New(demand(m, directory.Config{
		Self: c.Self, State: c.State, Kube: c.Pods, Issuer: s.issuance, Access: s.access, MeshCluster: c.MeshCluster,
		Members: cluster, FetchExports: c.FetchExports, HomeCluster: homeCluster, HomeNamespace: homeNamespace,
		KernelLacks: s.push.KernelLacks, JoinedMeshes: func() []string { return s.kubeJoin.MeshClusters() },
		Enforcements: func(ctx context.Context) ([]livesvids.Enforcement, []string) {
			return s.rules.Enforcements(ctx)
		},
	}))
	s.aggregate = aggregate.New(demand(m, aggregate.Config{
		Self: c.Self, Cluster: cluster, Workloads: s.push, Checks: s.checksForOtherMember, Probes: c.Probes.Monitor,
	}))
	s.impact = impact.New(demand(m, impact.Config{
		Self: c.Self, Cluster: cluster, State: c.State, Worked: s.recentUse, Workloads: s.push.WorkloadsWith,
		HeldSecrets: s.push.SecretsHeldNow, IssuerFor: s.issuerFor,
	}))
	s.planner = effects.New(demand(m, effects.Config{
		Self: c.Self, State: c.State, Count: s.aggregate.Count, Federation: s.partners.EntryWarnings,
		Providers: s.providers.EntryWarnings, ReadBarrier: cluster.ReadBarrier, Development: c.Development,
		KubernetesKeys: func(prefix string) []string { return s.transit.KubernetesKeys(prefix) },
		Leases:         c.State.Leases, InUse: s.impact.Assess,
		Chain:     func(e *identity.Entry) []string { return s.authority.EntryWarnings(e) },
		Lifetimes: func(e *identity.Entry) []string { return s.authority.ShortenedLifetimes(e) },
		ListLeases: func(ctx context.Context, r *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error) {
			return s.databases.ListLeases(ctx, r)
		},
		ListDatabases: func(ctx context.Context,
			r *adminv1.ListDatabasesRequest) (*adminv1.ListDatabasesResponse, error) {
			return s.databases.ListDatabases(ctx, r)
		},
	}))
	s.kubeJoin = kubejoin.New(demand(m, kubejoin.Config{
		Self: c.Self, State: c.State, Seal: c.Sealing.Seal, Open: c.Sealing.Open, Record: s.rpc.Record,
		SameKeys: c.Pods.SameKeys, MembersNamespace: c.Home.Namespace,
	}))
	s.adminAPI = adminapi.New(demand(m, adminapi.Config{
		Self: c.Self, State: c.State, Cluster: cluster, CA: c.CA, Pods: c.Pods, Access: s.access,
		Clock: s.clock, Push: s.push, Partners: s.partners, Planner: s.planner, Writes: writes, Joined: s.kubeJoin,
		Gather: s.aggregate, BackupKey: c.BackupKey,
		PlanRemoval: func(ctx context.Context, member string) (func() error, error) {
			return s.membership.PlanRemovalOfDead(ctx, member)
		},
		Health: demand(m, adminapi.Health{
			Ready: s.Ready, Degraded: s.Degraded, Checks: s.checks,
			Census: func(ctx context.Context) presence.Result {
				return s.census.Take(withoutSilent(ctx, c.MemberID, cluster), identity.AuthorityX509, "")
			},
		}),
	}))
	logs := &logsearch.Logs{TrustDomain: c.TrustDomain, Now: c.Now, HasLogins: s.people.HasLogins}
	s.rules = intentions.New(demand(m, intentions.Config{
		Self: c.Self, State: c.State, Cluster: cluster,
		Planner: s.planner, Writes: writes, Delivery: s.push.RuleDelivery, QueryAudit: c.Audit.Query,
		Enforcement: s.push.Enforcement, ActiveAgents: s.access.ActiveAgents, Logs: logs,
	}))
	s.secretCache = secretcache.New(demand(m, secretcache.Config{Self: c.Self, State: c.State, Cluster: cluster}))
	s.holdings = secretholders.New(demand(m, secretholders.Config{
		Self: c.Self, State: c.State, Cluster: cluster, Reports: s.push.HeldSecrets,
		FirstReady: s.firstReady.Load,
	}))
	s.secrets = secrets.New(demand(m, secrets.Config{
		Self: c.Self, State: c.State, Cluster: cluster, RPC: s.rpc, Audit: tracked, Access: s.access,
		Issuer: s.issuance, Clock: s.clock, Ready: s.Ready, ScanLog: s.rules.ScanLog, Planner: s.planner,
		Envelope: secret.Envelope{TrustDomain: c.TrustDomain, Wrap: c.Sealing.Seal, Unwrap: c.Sealing.Open},
		Writes:   writes, Copies: s.secretCache, MaxTTL: c.MaxSecretTTL, Logs: logs,
		ProveForVault: s.issuance.ProveForVault, ProveHeld: s.push.ProveHeld, AddHolders: s.holdings.AddHolders,
		Reserved: demand(m, secrets.Reserved{
			Transit: func(ctx context.Context, p secrets.Principal,
				req *secretv1.TransitRequest) (*secretv1.TransitResponse, error) {
				return s.transit.Use(ctx, p, req)
			},
			Logins: func(ctx context.Context, g secrets.Grant, have string) (*secretv1.Secret, bool, error) {
				return s.databases.Login(ctx, g, have)
			},
		}),
	}))
	s.databases = databases.New(demand(m, databases.Config{
		Self: c.Self, State: c.State, Secrets: s.secrets, Clock: s.clock, ExpectedIDs: s.issuance.ExpectedIDs,
		CheckHolder: s.access.Credentials().CheckRecords, PodEnded: c.Pods.Ended, Note: c.Audit.Note,
		Open: c.OpenDatabase, Probes: c.Probes.Monitor,
	}))
	s.manifests = apply.New(c.State, demand(m, apply.Config{
		Self: c.Self, RPC: s.rpc, Note: c.Audit.Note, ReadBarrier: cluster.ReadBarrier, Planner: s.planner,
		Access: s.access, Operator: s.adminAPI, Partners: s.partners, Providers: s.providers, Writes: writes,
		Accounts: s.accounts, People: s.people, Scopes: s.scopes,
	}))
	s.transit = transit.New(demand(m, transit.Config{
		TrustDomain: c.TrustDomain, Now: c.Now, State: c.State, Gate: s.secrets, Records: s.secrets,
		Copies:      s.secretCache,
		ReadBarrier: cluster.ReadBarrier,
	}))
	s.export = export.New(demand(m, export.Config{
		Self: c.Self, Audit: c.Audit, Cluster: cluster, Backup: c.Backup,
		State: c.State, Logs: logs,
	}))
	logs.Query, logs.KnownGaps = s.export.QueryCluster, s.export.KnownGaps
	s.anchors = anchors.New(demand(m, anchors.Config{
		Self: c.Self, State: c.State, Files: c.Audit, ReadBarrier: cluster.ReadBarrier,
	}))
	s.sites = downstreams.New(demand(m, downstreams.Config{
		Self: c.Self, State: c.State, Cluster: cluster, Ready: s.Ready, Connect: c.Authority.ConnectUpstream,
		AdminRoles: c.AdminRoles, Enforcers: s.rules.Enforcers, Record: s.rpc.Record,
		Downstreams: s.rollout.Downstreams,
	}))
	s.revoking = revocations.New(demand(m, revocations.Config{
		Self: c.Self, State: c.State, Writes: writes, Logs: logs,
		TimeOnRecord: s.clock.TimeOnRecord, Enforcers: s.rules.Enforcers,
		Sites: s.sites.Enforcement, Holders: s.rollout,
	}))
	s.home, err = owncluster.New(demand(m, owncluster.Config{
		Self: c.Self, State: c.State, RPC: s.rpc, Home: c.Home,
		Operator: kubedrift.Guard{Operator: s.adminAPI, State: c.State}, ReadBarrier: cluster.ReadBarrier,
	}))
	if err != nil {
		return err
	}
	s.membership, err = membership.New(demand(m, membership.Config{
		Self: c.Self, State: c.State, Cluster: &c.Cluster, RPC: s.rpc, Access: s.access, Clock: s.clock,
		Ledger: s.ledger, Home: s.home, Sealing: c.Sealing, Ready: s.Ready,
	}))
	if err != nil {
		return err
	}
	s.census, err = presence.New(demand(m, presence.Config{
		Self: c.Self, State: c.State, Cluster: cluster, CA: c.CA, RPC: s.rpc, Access: s.access, Clock: s.clock,
		Ledger: s.ledger, Push: s.push, Open: c.Authority.Open, ForgetAfter: c.ForgetAgentsAfter,
		Downstreams:  func(id string) []livesvids.Party { return s.authority.Downstreams(id) },
		BeforeForget: s.databases.ForgetAgents, KubeletsNeed: c.Authority.KubeletsNeed,
	}))
	if err != nil {
		return err
	}
	s.search = search.New(demand(m, search.Config{
		Self: c.Self, State: c.State, Cluster: cluster, Audit: c.Audit, Access: s.access, Census: s.census.Take,
		Inventories: s.directory.Inventories, Agents: s.push, Issuer: s.issuance, ACME: s.accounts.Certificates,
		CheckSecret: s.secrets.CheckSecretAccess,
		Logs:        logs, Credentials: s.access.Credentials(),
	}))
	s.migration = migration.New(demand(m, migration.Config{
		Self: c.Self, Store: c.State, CA: c.CA, Record: s.rpc.Record, KnownTime: s.clock.KnownTime,
		Agents: s.access.ActiveAgents, Census: s.census.Take, ACME: s.accounts.Uses,
	}))
	s.authority, err = authority.New(demand(m, authority.Config{
		Self: c.Self, State: c.State, CA: c.CA, RPC: s.rpc, Clock: s.clock, Ready: s.Ready,
		ReadBarrier: cluster.ReadBarrier, SearchLogs: logs.Search,
		Keys: &authority.Keys{
			Self: c.Self, KeySettings: c.Authority.KeySettings,
			Seal: c.Sealing.Seal, SealTerm: c.Sealing.TermOf, SealedBefore: s.membership.SealedBefore,
		},
		Gates: authority.NewGates(demand(m, authority.GatesConfig{
			Self: c.Self, State: c.State, Clock: s.clock, Census: s.census, Ledger: s.ledger,
			PublishAhead: c.Authority.PublishAhead, Uploaded: c.Authority.Uploaded, Settle: c.Authority.Settle,
			KubeletsNeed: c.Authority.KubeletsNeed,
			ACME:         s.accounts.Uses, SPIRELacks: s.migration.Lacks, Holders: s.rollout,
		})),
		Upstream: c.Authority.Upstream, Rotating: c.Authority.Rotating,
		Probes: c.Probes.Monitor, Names: c.Authority.Names,
	}))
	return err
}

// nodeVerifiers adds the clouds to the configured kinds of node attestation. Providers decide whom those admit.
func (s *Server) nodeVerifiers() (all []node.Verifier) {
	for _, k := range node.Kinds() {
		if node.IsCloud(k.Name) {
			all = append(all, node.InstanceVerifier{Cloud: k.Name, VerifyToken: s.verifyInstance})
		}
	}
	return append(all, s.cfg.NodeVerifiers...)
}

// machineRoots returns the roots by which this member attests machines with certificates, or nil.
func (s *Server) machineRoots() (roots *x509.CertPool) {
	for _, v := range s.cfg.NodeVerifiers {
		if pop, ok := v.(node.X509PopVerifier); ok {
			roots = pop.Roots
		}
	}
	return roots
}

// These aliases let one struct embed several services.
type (
	admissionCalls     = admission.Service
	authorityCalls     = authority.Service
	censusCalls        = presence.Service
	clockCalls         = clock.Service
	databaseCalls      = databases.Service
	directoryCalls     = directory.Service
	exportCalls        = export.Service
	insightCalls       = search.Service
	issuanceCalls      = issuance.Service
	witCalls           = issuance.WIT
	membershipCalls    = membership.Service
	operatorCalls      = adminapi.Service
	partnerCalls       = federations.Service
	pushCalls          = push.Service
	ruleCalls          = intentions.Service
	secretCalls        = secrets.Service
	transitCalls       = transit.Service
	membershipPreviews = membership.Previews
	operatorPreviews   = adminapi.Previews
	rulePreviews       = intentions.Previews
	secretPreviews     = secrets.Previews
)

// These structs combine services into gRPC APIs. The Unsafe interfaces are gRPC's opt-out from default handlers: a
// method that no service implements, or that two do, fails to compile.
type (
	peerAPIs struct {
		nodev1.UnsafeNodeServer
		workloadv1.UnsafeWorkloadServer
		memberv1.UnsafeMemberServer
		memberv1.UnsafeRefreshingServer
		*admissionCalls
		*censusCalls
		*issuanceCalls
		*membershipCalls
		*partnerCalls
		*pushCalls
		*witCalls
	}
	downstreamAPI struct {
		downstreamv1.UnsafeDownstreamServer
		*authorityCalls
	}
	adminAPIs struct {
		adminv1.UnsafeAdminServer
		adminv1.UnsafeFederationServer
		adminv1.UnsafeTrustServer
		adminv1.UnsafeMintServer
		adminv1.UnsafeCheckupServer
		adminv1.UnsafeTimekeepingServer
		adminv1.UnsafeUpgradesServer
		*authorityCalls
		*clockCalls
		*exportCalls
		*issuanceCalls
		*membershipCalls
		*operatorCalls
		*partnerCalls
	}
	rulesAPIs struct {
		adminv1.UnsafeIntentionsServer
		memberv1.UnsafeRulesServer
		*ruleCalls
	}
	secretAPIs struct {
		adminv1.UnsafeSecretsServer
		memberv1.UnsafeSecretReadsServer
		secretv1.UnsafeBrokerServer
		*secretCalls
	}
	transitAPI struct {
		adminv1.UnsafeTransitServer
		*transitCalls
	}
	meshAPIs struct {
		adminv1.UnsafeMeshServer
		memberv1.UnsafeImportsServer
		meshv1.UnsafeDirectoryServer
		*directoryCalls
	}
	databaseAPI struct {
		adminv1.UnsafeDatabasesServer
		*databaseCalls
	}
	insightAPIs struct {
		adminv1.UnsafeInsightServer
		adminv1.UnsafeLiveServer
		memberv1.UnsafeEventsServer
		memberv1.UnsafeServedServer
		*insightCalls
	}
	auditAPIs struct {
		adminv1.UnsafeAuditServer
		memberv1.UnsafeAuditLogServer
		*exportCalls
	}
	previewAPI struct {
		adminv1.UnsafePreviewServer
		membershipPreviews
		operatorPreviews
		rulePreviews
		secretPreviews
		trials
	}
)

func (s *Server) registerServices() {
	peer := &peerAPIs{
		admissionCalls: s.admission, censusCalls: s.census, issuanceCalls: s.issuance, membershipCalls: s.membership,
		partnerCalls: s.partners, pushCalls: s.push, witCalls: s.issuance.WIT(s.cfg.WIT),
	}
	for _, g := range []rpc.GRPC{s.rpc.Agents, s.rpc.Guests} {
		nodev1.RegisterNodeServer(g, s.refusals.Observe(peer))
		nodev1.RegisterBrokersServer(g, s.brokers)
		workloadv1.RegisterWorkloadServer(g, peer)
		memberv1.RegisterMemberServer(g, peer)
		memberv1.RegisterRefreshingServer(g, peer)
		memberv1.RegisterRulesServer(g, rulesAPIs{ruleCalls: s.rules})
		memberv1.RegisterSecretReadsServer(g, secretAPIs{secretCalls: s.secrets})
		memberv1.RegisterCopiesServer(g, s.secretCache)
		memberv1.RegisterSecretHoldersServer(g, s.holdings)
		memberv1.RegisterGatherServer(g, s.aggregate)
		memberv1.RegisterOutcomesServer(g, s.failing)
		memberv1.RegisterInUseServer(g, s.impact)
		memberv1.RegisterAuditLogServer(g, auditAPIs{exportCalls: s.export})
		memberv1.RegisterEventsServer(g, insightAPIs{insightCalls: s.search})
		memberv1.RegisterACMEPeersServer(g, s.accounts)
		memberv1.RegisterServedServer(g, insightAPIs{insightCalls: s.search})
		secretv1.RegisterBrokerServer(g, secretAPIs{secretCalls: s.secrets})
		memberv1.RegisterImportsServer(g, meshAPIs{directoryCalls: s.directory})
		meshv1.RegisterDirectoryServer(g, meshAPIs{directoryCalls: s.directory})
		downstreamv1.RegisterDownstreamServer(g, downstreamAPI{authorityCalls: s.authority})
		downstreamv1.RegisterRevocationsServer(g, s.sites)
		memberv1.RegisterSitesServer(g, s.sites)
		adminv1.RegisterLoginServer(g, s.people)
		healthv1.RegisterHealthServer(g, healthService{s.health, s.refreshHealth})
	}
	admin := &adminAPIs{
		authorityCalls: s.authority, clockCalls: s.clock, issuanceCalls: s.issuance, membershipCalls: s.membership,
		exportCalls: s.export, operatorCalls: s.adminAPI, partnerCalls: s.partners,
	}
	preview := previewAPI{
		membershipPreviews: s.membership.Previews(), operatorPreviews: s.adminAPI.Previews(),
		rulePreviews: s.rules.Previews(), secretPreviews: s.secrets.Previews(), trials: s.newTrials(),
	}
	debug := debugging.Service{Collector: diagnostics.NewCollector(s.cfg.Debug, s.cfg.Log)}
	for _, g := range []rpc.GRPC{s.rpc.Socket, s.rpc.Admins, s.rpc.Candidates} {
		adminv1.RegisterAdminServer(g, admin)
		adminv1.RegisterJoinTokensServer(g, adminapi.Tokens{Service: s.adminAPI, Store: s.cfg.State})
		adminv1.RegisterFederationServer(g, admin)
		adminv1.RegisterTrustServer(g, admin)
		adminv1.RegisterMintServer(g, admin)
		adminv1.RegisterCheckupServer(g, admin)
		adminv1.RegisterPreviewServer(g, preview)
		adminv1.RegisterTimekeepingServer(g, admin)
		adminv1.RegisterUpgradesServer(g, admin)
		adminv1.RegisterIntentionsServer(g, rulesAPIs{ruleCalls: s.rules})
		adminv1.RegisterSecretsServer(g, secretAPIs{secretCalls: s.secrets})
		adminv1.RegisterDatabasesServer(g, databaseAPI{databaseCalls: s.databases})
		adminv1.RegisterLoggingServer(g, debugging.LogLevels{Member: s.cfg.MemberID, Switch: s.cfg.LogLevel})
		adminv1.RegisterBackupReceiptsServer(g, callmeta.Receipts{Stored: s.cfg.BackupStored})
		adminv1.RegisterBackupKeysServer(g, s.backupKeys())
		adminv1.RegisterDebugServer(g, debug)
		adminv1.RegisterSecretSyncsServer(g, secrets.SyncService{Read: s.secrets.ReadForSync, Record: s.rpc.Record})
		adminv1.RegisterTransitServer(g, transitAPI{transitCalls: s.transit})
		adminv1.RegisterAuditServer(g, auditAPIs{exportCalls: s.export})
		adminv1.RegisterInsightServer(g, insightAPIs{insightCalls: s.search})
		adminv1.RegisterLiveServer(g, insightAPIs{insightCalls: s.search})
		adminv1.RegisterMeshServer(g, meshAPIs{directoryCalls: s.directory})
		adminv1.RegisterACMEServer(g, s.accounts)
		adminv1.RegisterMigrationsServer(g, s.migration)
		adminv1.RegisterScopesServer(g, s.scopes)
		adminv1.RegisterAnchorsServer(g, s.anchors)
		adminv1.RegisterRevocationsServer(g, s.revoking)
		adminv1.RegisterManifestsServer(g, s.manifests)
		adminv1.RegisterProvidersServer(g, s.providers)
		adminv1.RegisterRolesServer(g, s.people)
		healthv1.RegisterHealthServer(g, healthService{s.health, s.refreshHealth})
		reflection.Register(g)
	}
}
