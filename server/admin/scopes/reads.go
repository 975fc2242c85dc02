package scopes

import (
	"errors"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
)

// This file has the rules for reading stored records.

func seesEntry(set scope.Set, e *adminv1.Entry) bool {
	return set.SeesEntry(e.GetSpiffeId(), texts[identity.Selector](e.GetSelectors()))
}

func seesRule(set scope.Set, r *meshv1.Intention) bool { return set.SeesRule(r.GetFrom(), r.GetTo()) }

func seesPolicy(set scope.Set, p *adminv1.SecretPolicy) bool { return set.SeesPolicy(p.Prefix, p.Id) }

func seesRole(set scope.Set, role string) bool {
	_, name := identity.AdminRole(role).Split()
	return set.HasName(name)
}

func (s *Service) seesEntryWithID(set scope.Set, id string) bool {
	e, ok := s.cfg.State.Entry(id)
	return ok && set.SeesEntry(e.SPIFFEID, e.Selectors)
}

func (s *Service) seesRuleWithID(set scope.Set, id string) bool {
	r, ok := s.cfg.State.Intention(id)
	return ok && set.SeesRule(string(r.From), string(r.To))
}

func (s *Service) recordReads() map[string]scope.Rule {
	type (
		entries  = adminv1.ListEntriesResponse
		rule     = meshv1.Intention
		rules    = adminv1.ListIntentionsResponse
		accounts = adminv1.ListACMEAccountsResponse
		scopes   = adminv1.ListScopesResponse
		agents   = adminv1.ListAgentsResponse
	)
	return map[string]scope.Rule{
		adminv1.Admin_ListEntries_FullMethodName: pages[adminv1.ListRequest, entries, *adminv1.Entry]{
			token: func(r *adminv1.ListRequest) *string { return &r.PageToken },
			page:  func(r *entries) (*[]*adminv1.Entry, *string) { return &r.Entries, &r.NextPageToken },
			key:   (*adminv1.Entry).GetId, sees: seesEntry,
		}.rule(),
		adminv1.Admin_GetEntry_FullMethodName: answers(func(set scope.Set, e *adminv1.Entry) error {
			if !seesEntry(set, e) {
				return outside(set, "entry %s", e.Id)
			}
			return nil
		}),

		adminv1.Intentions_ListIntentions_FullMethodName: pages[adminv1.ListIntentionsRequest, rules, *rule]{
			token: func(r *adminv1.ListIntentionsRequest) *string { return &r.PageToken },
			page:  func(r *rules) (*[]*meshv1.Intention, *string) { return &r.Intentions, &r.NextPageToken },
			key:   (*meshv1.Intention).GetId, sees: seesRule,
		}.rule(),
		adminv1.Intentions_GetIntention_FullMethodName: answers(func(set scope.Set, r *meshv1.Intention) error {
			if !seesRule(set, r) {
				return outside(set, "intention %s", r.Id)
			}
			return nil
		}),
		adminv1.Intentions_IntentionStatus_FullMethodName:  answers(s.limitStatuses),
		adminv1.Intentions_ExplainIntention_FullMethodName: serves(explainIntention),

		adminv1.ACME_ListACMEAccounts_FullMethodName: pages[adminv1.ListACMEAccountsRequest, accounts, *account]{
			token: func(r *adminv1.ListACMEAccountsRequest) *string { return &r.After },
			page:  func(r *accounts) (*[]*account, *string) { return &r.Accounts, &r.Next },
			key:   (*account).GetName,
			sees:  func(set scope.Set, a *account) bool { return set.HasID(a.SpiffeId) },
		}.rule(),
		adminv1.ACME_GetACMEAccount_FullMethodName: answers(func(set scope.Set, a *account) error {
			if !set.HasID(a.SpiffeId) {
				return outside(set, "ACME account %s", a.Name)
			}
			return nil
		}),

		adminv1.Admin_ListAgents_FullMethodName: pages[adminv1.ListRequest, agents, *adminv1.Agent]{
			token: func(r *adminv1.ListRequest) *string { return &r.PageToken },
			page:  func(r *agents) (*[]*adminv1.Agent, *string) { return &r.Agents, &r.NextPageToken },
			key:   (*adminv1.Agent).GetId, sees: seesAgent,
		}.rule(),
		adminv1.Admin_GetAgent_FullMethodName: serves(getAgent),

		adminv1.Admin_ListKubeClusters_FullMethodName: answers(limitClusters),
		adminv1.Roles_ListRoleBindings_FullMethodName: answers(limitBindings),
		adminv1.Scopes_ListScopes_FullMethodName: pages[adminv1.ListScopesRequest, scopes, *adminv1.Scope]{
			token: func(r *adminv1.ListScopesRequest) *string { return &r.PageToken },
			page:  func(r *scopes) (*[]*adminv1.Scope, *string) { return &r.Scopes, &r.NextPageToken },
			key:   (*adminv1.Scope).GetName,
			sees:  func(set scope.Set, s *adminv1.Scope) bool { return set.HasName(s.Name) },
		}.rule(),
		adminv1.Scopes_GetScope_FullMethodName: serves(getScope),
	}
}

func seesAgent(set scope.Set, a *adminv1.Agent) bool {
	return set.HasAgent(texts[identity.Selector](a.Selectors))
}

// getAgent answers alike for an agent that is outside and for one that does not exist.
func getAgent(set scope.Set, req *adminv1.NameRequest,
	next func(*adminv1.NameRequest) (*adminv1.Agent, error)) (*adminv1.Agent, error) {
	a, err := next(req)
	if errors.Is(err, identity.ErrNotFound) || (err == nil && !seesAgent(set, a)) {
		return nil, outside(set, "agent %.200q is unknown, or", req.Name)
	}
	return a, err
}

type account = adminv1.ACMEAccount

// limitStatuses keeps the warnings only of rules for the scope's own services. They name other rules.
func (s *Service) limitStatuses(set scope.Set, resp *adminv1.IntentionStatusResponse) error {
	only(&resp.Statuses, func(st *adminv1.IntentionStatusResponse_Status) bool {
		r, ok := s.cfg.State.Intention(st.Id)
		if ok && !set.HasID(string(r.To)) {
			st.Warnings, st.Waiting = nil, nil
			only(&st.BeatenBy, func(id string) bool { return s.seesRuleWithID(set, id) })
		}
		return ok && set.SeesRule(string(r.From), string(r.To))
	})
	return nil
}

type explanation = adminv1.ExplainIntentionResponse

// explainIntention also answers for calls from a scope, whose outcome its workloads can find by trying.
func explainIntention(set scope.Set, req *adminv1.ExplainIntentionRequest,
	next func(*adminv1.ExplainIntentionRequest) (*explanation, error)) (*explanation, error) {
	if !set.HasID(req.To) && !set.HasID(req.From) {
		return nil, outside(set, "a call from %.200q to %.200q", req.From, req.To)
	}
	resp, err := next(req)
	if err == nil {
		only(&resp.Rules, func(r *adminv1.ExplainIntentionResponse_Rule) bool { return seesRule(set, r.Intention) })
	}
	return resp, err
}

// limitClusters keeps the name and default ID of the other kube clusters. A controller needs them for an Intention
// whose source is there.
func limitClusters(set scope.Set, resp *adminv1.ListKubeClustersResponse) error {
	for i, k := range resp.KubeClusters {
		if !set.SeesCluster(k.Name) {
			resp.KubeClusters[i] = &adminv1.KubeCluster{
				Name: k.Name, DefaultId: k.DefaultId, NoDefaultId: k.NoDefaultId,
			}
		}
	}
	only(&resp.Statuses, func(k *adminv1.KubeClusterStatus) bool { return set.SeesCluster(k.Name) })
	return nil
}

func limitBindings(set scope.Set, resp *adminv1.ListRoleBindingsResponse) error {
	only(&resp.Bindings, func(b *adminv1.RoleBinding) bool { return seesRole(set, b.Role) })
	return nil
}

func getScope(set scope.Set, req *adminv1.ScopeRequest,
	next func(*adminv1.ScopeRequest) (*adminv1.Scope, error)) (*adminv1.Scope, error) {
	if !set.HasName(req.Name) {
		return nil, outside(set, "scope %.100q", req.Name)
	}
	resp, err := next(req)
	if err == nil {
		resp.Warnings = nil // they name other scopes
	}
	return resp, err
}

func secretReads() map[string]scope.Rule {
	type (
		secrets  = adminv1.ListSecretsResponse
		policy   = adminv1.SecretPolicy
		policies = adminv1.ListSecretPoliciesResponse
		key      = adminv1.TransitKey
		keys     = adminv1.ListTransitKeysResponse
		leases   = adminv1.ListLeasesResponse
	)
	keyName := func(k *key) string { return secret.TransitPrefix + k.Name }
	return map[string]scope.Rule{
		adminv1.Secrets_ShowSecret_FullMethodName:     onSecret[adminv1.SecretRequest](""),
		adminv1.Secrets_ListSecretUses_FullMethodName: onSecret[adminv1.ListSecretUsesRequest](""),
		adminv1.Secrets_ListSecrets_FullMethodName: pages[adminv1.ListSecretsRequest, secrets, *adminv1.SecretInfo]{
			token:    func(r *adminv1.ListSecretsRequest) *string { return &r.PageToken },
			page:     func(r *secrets) (*[]*adminv1.SecretInfo, *string) { return &r.Secrets, &r.NextPageToken },
			key:      (*adminv1.SecretInfo).GetName,
			sees:     func(set scope.Set, s *adminv1.SecretInfo) bool { return set.HasSecret(s.Name) },
			prefixes: func(s *identity.Scope) []string { return s.Secrets },
		}.rule(),
		adminv1.Secrets_ListSecretPolicies_FullMethodName: pages[adminv1.ListSecretPoliciesRequest, policies, *policy]{
			token: func(r *adminv1.ListSecretPoliciesRequest) *string { return &r.PageToken },
			page:  func(r *policies) (*[]*policy, *string) { return &r.Policies, &r.NextPageToken },
			key:   func(p *policy) string { return secret.PolicyKey(p.Prefix, identity.Pattern(p.Id)) },
			sees:  seesPolicy,
		}.rule(),
		adminv1.Secrets_CheckSecretAccess_FullMethodName: asks(checkSecretAccess),

		adminv1.Transit_GetTransitKey_FullMethodName: onSecret[adminv1.GetTransitKeyRequest](secret.TransitPrefix),
		adminv1.Transit_ListTransitKeys_FullMethodName: pages[adminv1.ListTransitKeysRequest, keys, *key]{
			token: func(r *adminv1.ListTransitKeysRequest) *string { return &r.PageToken },
			page:  func(r *keys) (*[]*key, *string) { return &r.Keys, &r.NextPageToken },
			key:   keyName,
			sees:  func(set scope.Set, k *key) bool { return set.HasSecret(keyName(k)) },
		}.rule(),

		adminv1.Databases_ListDatabases_FullMethodName: answers(limitDatabases),
		adminv1.Databases_ListLeases_FullMethodName: pages[adminv1.ListLeasesRequest, leases, *adminv1.Lease]{
			token: func(r *adminv1.ListLeasesRequest) *string { return &r.After },
			page:  func(r *leases) (*[]*adminv1.Lease, *string) { return &r.Leases, &r.Next },
			key:   func(l *adminv1.Lease) string { return (&secret.Lease{Database: l.Database, ID: l.Id}).Key() },
			sees: func(set scope.Set, l *adminv1.Lease) bool {
				return set.HasSecret(secret.DatabasePrefix+l.Database) || set.HasID(l.SpiffeId)
			},
		}.rule(),
	}
}

// checkSecretAccess also answers for the scope's own IDs, which can find the answer by trying.
func checkSecretAccess(set scope.Set, req *adminv1.CheckSecretAccessRequest) error {
	if len(req.Ids) > 0 && !slices.ContainsFunc(req.Ids, func(id string) bool { return !set.HasID(id) }) {
		return nil
	}
	return set.CheckSecret(req.Name)
}

func limitDatabases(set scope.Set, resp *adminv1.ListDatabasesResponse) error {
	only(&resp.Databases, func(d *adminv1.Database) bool { return set.HasSecret(secret.DatabasePrefix + d.Name) })
	return nil
}
