package rpc

import (
	"crypto/sha256"
	"fmt"
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// providerCalls holds the rows for identity providers.
var providerCalls = map[string]Row{
	// Members believe what a provider's keys sign, also about the workloads of admins.
	adminv1.Providers_AddProvider_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmAlways,
		Action: "admin.add_provider", Mode: AuditChange, With: providerDetails, On: providerSubject,
	},
	adminv1.Providers_PreviewAddProvider_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview_provider", Mode: AuditRead, With: providerDetails, On: providerSubject,
	},
	adminv1.Providers_PreviewDeleteProvider_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity, Leader: confirmUnlessStale,
		Action: "admin.preview", Mode: AuditRead, On: secretSubject,
	},
	adminv1.Providers_ListProviders_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.list_providers", Mode: AuditRead,
	},
	adminv1.Providers_GetProvider_FullMethodName: {
		By: Local | Remote, Role: identity.AdminReader, Leader: confirmUnlessStale,
		Action: "admin.get_provider", Mode: AuditRead, On: secretSubject,
	},
	adminv1.Providers_DeleteProvider_FullMethodName: {
		By: Local | Remote, Role: identity.AdminSecurity,
		Action: "admin.delete_provider", Mode: AuditChange, On: secretSubject,
	},
}

func providerSubject(req any) []string {
	return secretSubject(req.(*adminv1.AddProviderRequest).GetProvider())
}

func providerDetails(req any) audit.Details {
	r := req.(*adminv1.AddProviderRequest)
	p := r.GetProvider()
	d := audit.Details{{Key: "replace", Value: strconv.FormatBool(r.Replace)}}
	add := func(key, value string) {
		if value != "" {
			d = append(d, audit.Detail{Key: key, Value: value})
		}
	}
	digest := func(b []byte) string {
		if len(b) == 0 {
			return ""
		}
		return fmt.Sprintf("%x", sha256.Sum256(b))
	}
	add("preset", p.GetPreset())
	add("issuer", identity.RedactURL(p.GetIssuer()))
	add("audience", p.GetAudience())
	add("require", strings.Join(p.GetRequire(), " "))
	add("claims", strings.Join(p.GetClaims(), " "))
	add("jwks_url", identity.RedactURL(p.GetJwksUrl()))
	add("jwks_sha256", digest(p.GetJwks()))
	add("ca_sha256", digest(p.GetCaPem()))
	if l := p.GetLogin(); l != nil {
		add("login", "true")
		add("groups_claim", l.GroupsClaim)
		add("name_claim", l.NameClaim)
		add("scopes", strings.Join(l.Scopes, " "))
		if l.ClientSecret != "" {
			add("has_client_secret", "true")
		}
		if l.AllowNoNonce {
			add("allow_no_nonce", "true")
		}
		if l.SessionTtl != nil {
			add("session_ttl", l.SessionTtl.AsDuration().String())
		}
	}
	if p.GetOutlive() != nil {
		add("outlive", p.Outlive.AsDuration().String())
	}
	if r.KeyReplaced {
		add("key_replaced", "true")
	}
	if p.GetAgents() {
		add("agents", "true")
	}
	return d
}
