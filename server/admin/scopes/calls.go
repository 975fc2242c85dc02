package scopes

import (
	"fmt"
	"maps"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
)

// Rules returns the table of the calls that an admin may make with a role in a scope. Package rpc refuses all others.
// The method's row still says which role that takes, and what needs the role security is refused too.
func (s *Service) Rules() map[string]scope.Rule {
	rules := byRequest()
	for _, more := range []map[string]scope.Rule{s.recordReads(), secretReads(), s.insightReads(), auditReads()} {
		maps.Copy(rules, more)
	}
	for _, method := range slices.Concat(shared(), onWritePath(), limitedElsewhere()) {
		rules[method] = scope.Rule{}
	}
	return rules
}

// shared lists the reads that say nothing about any team.
func shared() []string {
	return []string{
		adminv1.Admin_Status_FullMethodName, adminv1.Admin_ClusterStatus_FullMethodName,
		adminv1.Admin_GetBundle_FullMethodName, adminv1.Admin_ListAuthorities_FullMethodName,
		adminv1.Federation_ListFederations_FullMethodName, adminv1.Federation_GetFederation_FullMethodName,
		adminv1.Checkup_Clock_FullMethodName, adminv1.Roles_WhoAmI_FullMethodName,
		adminv1.Insight_WatchChanges_FullMethodName, // it names kinds of records, and no record
		"/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/List", "/grpc.health.v1.Health/Watch",
	}
}

// onWritePath lists the calls whose every change package write judges, with the stored record and the new one.
func onWritePath() []string {
	return []string{
		adminv1.Admin_CreateEntry_FullMethodName, adminv1.Preview_CreateEntry_FullMethodName,
		adminv1.Admin_UpdateEntry_FullMethodName, adminv1.Preview_UpdateEntry_FullMethodName,
		adminv1.Admin_DeleteEntry_FullMethodName, adminv1.Preview_DeleteEntry_FullMethodName,
		adminv1.Intentions_CreateIntention_FullMethodName, adminv1.Intentions_UpdateIntention_FullMethodName,
		adminv1.Intentions_DeleteIntention_FullMethodName, adminv1.Intentions_PreviewIntention_FullMethodName,
		adminv1.Preview_ChangeIntentions_FullMethodName,
		adminv1.ACME_CreateACMEAccount_FullMethodName, adminv1.ACME_UpdateACMEAccount_FullMethodName,
		adminv1.ACME_RekeyACMEAccount_FullMethodName, adminv1.ACME_DeleteACMEAccount_FullMethodName,
		adminv1.ACME_RemoveACMEClient_FullMethodName,
		adminv1.Revocations_CreateRevocation_FullMethodName, adminv1.Revocations_DeleteRevocation_FullMethodName,
		// These also know only the records that write.Path.Visible passes.
		adminv1.Manifests_Export_FullMethodName, adminv1.Manifests_Diff_FullMethodName,
		adminv1.Manifests_Apply_FullMethodName,
	}
}

// limitedElsewhere lists the other calls that are limited further on.
func limitedElsewhere() []string {
	return []string{
		adminv1.Preview_Try_FullMethodName,    // by the rule of the call that it tries
		adminv1.Insight_Search_FullMethodName, // by its handler, before it ranks the hits
		// By their handlers.
		adminv1.Revocations_GetRevocation_FullMethodName, adminv1.Revocations_ListRevocations_FullMethodName,
	}
}

// byRequest has the rules for the changes, mints and reads of values whose request says all that they concern.
func byRequest() map[string]scope.Rule {
	const key = secret.TransitPrefix
	// A policy takes the write path too, but its handler would first tell whether another team's policy exists.
	onPolicy := asks(func(set scope.Set, p *adminv1.SecretPolicy) error { return set.CheckSecret(p.Prefix) })
	return map[string]scope.Rule{
		adminv1.Mint_MintX509_FullMethodName: asks(func(set scope.Set, r *adminv1.MintX509Request) error {
			return set.CheckSVID(r.SpiffeId, r.DnsNames, r.CommonName, r.IpAddresses)
		}),
		adminv1.Mint_MintJWT_FullMethodName: asks(func(set scope.Set, r *adminv1.MintJWTRequest) error {
			return set.CheckSVID(r.SpiffeId, nil, "", nil)
		}),
		// No label or node confines an agent: it gets the identities of every entry that does not ask for one.
		adminv1.Admin_CreateToken_FullMethodName: asks(func(set scope.Set, _ *adminv1.CreateTokenRequest) error {
			return fmt.Errorf("%w: your role is limited to %s, but a join token would let its holder impersonate "+
				"workloads of other scopes. Ask an operator with a cluster-wide role", identity.RefusedNoRole, set)
		}),

		adminv1.Secrets_PutSecret_FullMethodName:     onSecret[secretv1.PutRequest](""),
		adminv1.Secrets_GetSecret_FullMethodName:     onSecret[secretv1.GetRequest](""),
		adminv1.Secrets_DestroySecret_FullMethodName: onSecret[adminv1.DestroySecretRequest](""),
		adminv1.SecretSyncs_ReadForSync_FullMethodName: asks(func(set scope.Set, r *adminv1.ReadForSyncRequest) error {
			if !set.HasWorkload(identity.SortSelectors(texts[identity.Selector](r.Selectors))) {
				return outside(set, "the service account of %.200q", r.Resource)
			}
			return set.CheckSecret(r.Name)
		}),

		adminv1.Secrets_SetSecretPolicy_FullMethodName:    onPolicy,
		adminv1.Secrets_DeleteSecretPolicy_FullMethodName: onPolicy,
		adminv1.Preview_SetSecretPolicy_FullMethodName:    onPolicy,
		adminv1.Preview_DeleteSecretPolicy_FullMethodName: onPolicy,

		adminv1.Transit_CreateTransitKey_FullMethodName: onSecret[adminv1.CreateTransitKeyRequest](key),
		adminv1.Transit_UpdateTransitKey_FullMethodName: onSecret[adminv1.UpdateTransitKeyRequest](key),
		adminv1.Transit_RotateTransitKey_FullMethodName: onSecret[adminv1.TransitKeyRequest](key),
		adminv1.Transit_DeleteTransitKey_FullMethodName: onSecret[adminv1.TransitKeyRequest](key),
		adminv1.Databases_RotateDatabase_FullMethodName: onSecret[adminv1.DatabaseRequest](secret.DatabasePrefix),
	}
}

// onSecret is the rule for a request that names a secret, or something below a reserved prefix.
func onSecret[Req any, P interface {
	*Req
	GetName() string
}](prefix string) scope.Rule {
	return asks(func(set scope.Set, r *Req) error { return set.CheckSecret(prefix + P(r).GetName()) })
}
