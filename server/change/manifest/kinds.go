package manifest

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/secrets/secret"
)

// Kinds returns the kinds of records, in the order in which a file has them.
// docs/dev/EXTENDING.md shows how to add one.
func Kinds() []*Kind {
	return []*Kind{
		&kubeClusters, &providers, &scopes, &roleBindings, &federations,
		&entries, &acmeAccounts, &intentions, &secretPolicies,
	}
}

var (
	managedBy = field{name: "managed_by", doc: "The record's owner. Usually --owner sets it."}
	expiresAt = field{name: "expires_at", doc: "When the record expires, such as 2027-01-31T12:00:00Z."}
	audience  = field{name: "audience", doc: "The audience that tokens must have. The default is countersign."}
	jwks      = field{name: "jwks", doc: "A JSON Web Key Set, as text, that verifies tokens without the network."}
	jwksURL   = field{name: "jwks_url", doc: "Where members fetch the key set, by HTTPS."}
	caPEM     = field{name: "ca_pem", doc: "The PEM certificates that are trusted for fetching keys."}
)

var kubeClusters = Kind{
	Name: "kube_clusters", Noun: "Kubernetes cluster", defaults: &identity.KubeCluster{Audience: "countersign"},
	fields: []field{
		{name: "name", required: true, doc: "The cluster's name, as used in k8s:cluster selectors."},
		{name: "issuer", required: true, doc: "The exact issuer (iss) of the cluster's service account tokens."},
		{name: "other_issuers", doc: "Further issuers, while the cluster changes its issuer."},
		audience, jwks, jwksURL, caPEM,
		{name: "kubeconfig", doc: "The path of a kubeconfig on each member, in-cluster, or joined."},
		{name: "api_server", doc: "The URL of a joined cluster's API server. Its token comes from kube join."},
		{name: "api_server_name", doc: "The name in that server's certificate, if it is not the URL's host."},
		{name: "token_review", doc: "Ask the API server about every token."},
		{name: "agent_accounts", doc: "Each NAMESPACE/SERVICEACCOUNT whose pods may be node agents."},
		{
			name: "default_id", required: true, none: true,
			doc: "The SPIFFE ID path for pods that match no entry, such as " + identity.DefaultKubeID + ", or none.",
		},
		managedBy,
	},
	stored: []string{"later", "revision"},
	unsent: []string{"generation", "default_generation", "lifted_bans", "credential", "entries_after"},
}

var providers = Kind{
	Name: "identity_providers", Noun: "identity provider",
	defaults: &identity.Provider{Outlive: identity.DefaultOutlive},
	fields: []field{
		{name: "name", required: true, doc: "The provider's name, as used in idp:name selectors."},
		{name: "preset", spell: typed.Word, doc: "A platform whose issuer and claims are known, such as github."},
		{name: "issuer", doc: "The exact issuer (iss) of the provider's tokens."},
		audience, jwks, jwksURL, caPEM,
		{name: "require", narrows: true, doc: "Conditions CLAIM=VALUE. A token must meet one for each claim."},
		{name: "claims", narrows: true, doc: "The claims that become selectors. The default is all."},
		{name: "login", doc: "Lets people log in. The audience is then the OAuth client ID.", fields: []field{
			{name: "groups_claim", doc: "The claim whose values role bindings select. The default is groups."},
			{name: "name_claim", doc: "The claim that names a person in audit records. The default is email."},
			{name: "scopes", doc: "The scopes to request beside openid."},
			{name: "session_ttl", doc: "How long a login lasts. The default is 1h."},
			{name: "redirect_port", doc: "The loopback port of the redirect URI. The default is any."},
			{name: "client_secret", doc: "The secret of a desktop client, if the provider demands one. It is public."},
			{name: "allow_no_nonce", doc: "Accept logins without a nonce although the issuer also signs for jobs."},
		}},
		{name: "agents", doc: "Lets cloud machines join as agents with their tokens. Requires the cloud's preset."},
		{name: "outlive", doc: "How long an SVID may stay valid after its token expires. The default is 1h."},
		managedBy,
	},
	stored: []string{"since", "revision"},
}

var scopes = Kind{
	Name: "scopes", Noun: "scope", defaults: &identity.Scope{},
	fields: []field{
		{name: "name", required: true, doc: "The scope's name, which is used to limit a role to the scope."},
		{name: "ids", spell: typed.ID, doc: "The scope's SPIFFE IDs, and patterns that end in /*."},
		{name: "selectors", spell: typed.Selector, doc: "Selectors required of workloads, such as k8s:ns:shop. " +
			`The item "or" separates alternatives.`},
		{name: "secrets", doc: "The scope's secret names, and prefixes that end in a slash."},
		{name: "dns_names", spell: typed.Word, doc: "Its DNS names. *.DOMAIN stands for all names below DOMAIN."},
		managedBy,
	},
	stored: []string{"since", "revision"},
}

var roleBindings = Kind{
	Name: "role_bindings", Noun: "role binding", defaults: &identity.RoleBinding{},
	fields: []field{
		{name: "name", required: true, doc: "A name of your choice."},
		{name: "provider", required: true, doc: "The identity provider with which the people log in."},
		{name: "group", doc: "Their group, exactly as the provider's tokens have it."},
		{name: "domain", doc: "Instead of a group, their hosted domain at Google (the claim hd)."},
		{name: "email", doc: "Instead of a group, one address that the provider has verified."},
		{name: "role", required: true, spell: typed.Word, choices: roles, doc: "The admin role to grant."},
		{name: "scope", doc: "The scope to which the role is limited. The default is the whole trust domain."},
		managedBy,
	},
	stored: []string{"since", "revision"},
}

var roles = []string{
	string(identity.AdminReader), string(identity.AdminOnCall), string(identity.AdminOperator),
	string(identity.AdminSecurity),
}

var federations = Kind{
	Name: "federations", Noun: "federation", defaults: &identity.Federation{},
	fields: []field{
		{name: "trust_domain", required: true, spell: typed.TrustDomain, doc: "The federated trust domain."},
		{name: "url", required: true, doc: "The URL of the federated trust domain's bundle endpoint."},
		{
			name: "profile", required: true, spell: typed.Word, doc: "How the endpoint is authenticated.",
			choices: []string{identity.ProfileSPIFFE, identity.ProfileWeb},
		},
		{name: "endpoint_id", spell: typed.WholeID, doc: "With https_spiffe, the SPIFFE ID of the endpoint."},
		{name: "publish_ml_dsa", doc: "Whether programs get the partner's ML-DSA keys in JWKS and bundle maps."},
		{name: "bundle", doc: "The partner's SPIFFE bundle, as text. It is used only while the cluster has none."},
		managedBy,
	},
	stored: []string{"created_at", "revision"},
}

var entries = Kind{
	Name: "entries", Noun: "entry", defaults: &identity.Entry{},
	fields: []field{
		{name: "spiffe_id", required: true, spell: typed.ID, doc: "The SPIFFE ID, or a template of it."},
		{
			name: "selectors", required: true, narrows: true, spell: typed.Selector,
			doc: "The selectors, such as k8s:ns:shop. A workload must match all of them.",
		},
		{name: "x509_ttl", doc: "The lifetime of X.509-SVIDs, such as 1h."},
		{name: "jwt_ttl", doc: "The lifetime of JWT-SVIDs, such as 5m."},
		{name: "jwt_claims", doc: "Further claims of JWT-SVIDs, each NAME=VALUE."},
		{name: "jwt_unique", doc: "Give each JWT-SVID a jti. Agents then cache none."},
		{name: "dns_names", spell: typed.Word, doc: "The DNS names in X.509-SVIDs, or templates of them."},
		{name: "ip_addresses", doc: "The IP addresses in X.509-SVIDs."},
		{name: "common_name", doc: "The common name in X.509-SVIDs, or a template of it."},
		{name: "allow_chosen_names", doc: "Accept that a workload's owner can choose those names."},
		{name: "hint", doc: "Tells a workload with several identities what this one is for."},
		{name: "federates_with", spell: typed.TrustDomain, doc: "The trust domains whose bundles the workload gets."},
		{
			name: "keep_default", spell: typed.Word, doc: "A pod keeps its default ID, before or after this one.",
			choices: []string{identity.DefaultFirst, identity.DefaultLast},
		},
		{name: "admin_role", spell: typed.Word, choices: roles, doc: "The admin role of whoever has the ID."},
		{name: "admin_scope", doc: "The scope to which that role is limited. The default is the whole trust domain."},
		{name: "admin", doc: "The same as admin_role: security."},
		{name: "downstream", doc: "Lets a workload with this ID get a CA certificate."},
		expiresAt, managedBy,
	},
	stored: []string{"id", "power_since", "created_at", "revision"},
	unsent: []string{"generation", "power_generation"},
}

var acmeAccounts = Kind{
	Name: "acme_accounts", Noun: "ACME account", defaults: &identity.ACMEAccount{},
	fields: []field{
		{name: "name", required: true, doc: "A name of your choice."},
		{name: "spiffe_id", required: true, spell: typed.ID, doc: "The ID in its certificates. It cannot change."},
		{name: "dns_names", spell: typed.Word, doc: "The names that its clients may order."},
		{name: "ip_addresses", doc: "The IP addresses that its clients may order."},
		{name: "common_name", doc: "The common name in its certificates."},
		{
			name: "challenges", narrows: true, spell: typed.Word, doc: "How clients prove a name. The default is any.",
			choices: []string{
				identity.ChallengeHTTP, identity.ChallengeDNS, identity.ChallengeALPN, identity.ChallengeNone,
			},
		},
		{name: "ttl", doc: "The lifetime of its certificates, up to 168h. The default is 24h."},
		{name: "max_clients", doc: "How many clients may join. The default is 1."},
		managedBy,
	},
	stored: []string{"key_id", "sealed_key", "by_security", "clients", "since", "revision"},
	unsent: []string{"longest_ttl"},
}

// Package rulefile reads intentions, so that files of rules keep their meaning.
var intentions = Kind{
	Name: "intentions", Noun: "intention", defaults: &identity.Intention{},
	fields: []field{
		{name: "id", doc: "A name of your choice. Without one, the intention is identified by its content."},
		{name: "from", required: true, doc: "The caller's SPIFFE ID, or a pattern that ends in /*."},
		{name: "to", required: true, doc: "The destination's SPIFFE ID, or a pattern that ends in /*."},
		{
			name: "action", required: true, doc: "A deny wins over any allow.",
			choices: []string{string(identity.Allow), string(identity.Deny)},
		},
		{name: "ports", narrows: true, doc: "The destination's ports. The default is all."},
		{name: "http", narrows: true, doc: "The requests, such as GET /orders/*. The default is whole connections."},
		{name: "shadow", doc: "The intention is evaluated and counted, but not enforced."},
		{name: "note", doc: "Why the intention exists."},
		expiresAt, managedBy,
	},
	stored: []string{"created_at", "revision"},
}

var secretPolicies = Kind{
	Name: "secret_policies", Noun: "secret policy", defaults: &secret.Policy{},
	fields: []field{
		{name: "prefix", required: true, doc: "A secret's name, or a prefix that ends in a slash."},
		{name: "id", required: true, spell: typed.WholeID, doc: "A SPIFFE ID, or a pattern that ends in /*."},
		{
			name: "can", narrows: true, spell: typed.Word, doc: "The capabilities. A deny policy with none denies all.",
			choices: []string{
				string(secret.Read), string(secret.Write), string(secret.List), string(secret.Encrypt),
				string(secret.Decrypt), string(secret.Sign), string(secret.Verify), string(secret.HMAC),
			},
		},
		{name: "deny", doc: "The policy denies the capabilities."},
		{name: "guarded", doc: "Only the role security can reach these secrets or identities."},
		managedBy,
	},
	stored: []string{"revision"},
}
