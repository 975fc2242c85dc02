package idptest

import (
	"fmt"
	"time"
)

// Habits are the ways in which a real provider departs from the plainest reading of OpenID Connect. The zero value has
// none. Each function below names the sources that it follows; none was compared with the service itself.
type Habits struct {
	Backdate time.Duration  // of iat and nbf
	Secret   string         // demanded of a public client, in spite of PKCE
	Scopes   []string       // that it offers; it refuses all others. nil: it takes any, and names none
	Claims   map[string]any // changes of the ID token, as for Token
	UserInfo map[string]any // beside sub
	// Confidential demands Secret at the device endpoint too, as RFC 8628 section 3.1 does of such a client.
	Confidential bool
}

// Entra is Microsoft Entra ID for a person in that many groups.
//
//   - It dates a new token five minutes back: github.com/openid/AppAuth-iOS/issues/264.
//   - Above 200 groups it sends none, and points to Microsoft Graph:
//     learn.microsoft.com/troubleshoot/entra/entra-id/app-integration/get-signed-in-users-groups-in-access-token.
func Entra(groups int) Habits {
	h := Habits{
		Backdate: 5 * time.Minute, Scopes: []string{"openid", "profile", "email", "offline_access"},
		Claims: map[string]any{"groups": Groups(groups)},
	}
	if groups > 200 {
		h.Claims = map[string]any{
			"groups": nil, "_claim_names": map[string]any{"groups": "src1"},
			"_claim_sources": map[string]any{"src1": map[string]any{"endpoint": "https://graph.invalid/"}},
		}
	}
	return h
}

// GoogleSecret is the client secret of Google.
const GoogleSecret = "not-a-secret"

// Google is a Google Workspace account of example.org. It has no groups. It refuses a desktop client without its
// secret: github.com/googleapis/google-api-dotnet-client/issues/1827.
func Google() Habits {
	return Habits{
		Secret: GoogleSecret, Scopes: []string{"openid", "email", "profile"},
		Claims: map[string]any{"groups": nil, "hd": "example.org", "email_verified": true},
	}
}

// Okta is Okta's org authorization server. An ID token that comes with an access token is "thin", and the rest is at
// the UserInfo endpoint: github.com/okta/okta-developer-docs/pull/1968 and github.com/dexidp/dex/pull/1433.
func Okta(groups int) Habits {
	return Habits{
		Scopes: []string{"openid", "email", "profile", "groups"}, Claims: map[string]any{"groups": nil},
		UserInfo: map[string]any{"groups": Groups(groups), "email": "alice@example.org", "email_verified": true},
	}
}

// GitLab has only direct memberships in its ID token, under another name:
// docs.gitlab.com/integration/openid_connect_provider and gitlab.com/gitlab-org/gitlab/-/issues/388176.
func GitLab() Habits {
	return Habits{
		Scopes: []string{"openid", "email", "profile"}, UserInfo: map[string]any{"groups": Groups(2)},
		Claims: map[string]any{"groups": nil, "groups_direct": []string{"staff"}},
	}
}

// Groups returns n groups, of which the last is platform, and the others are paths of a usual length.
func Groups(n int) (all []string) {
	for i := range n - 1 {
		all = append(all, fmt.Sprintf("/company/engineering/team-%04d/readers", i))
	}
	return append(all, "platform")
}

// Behave changes the issuer's habits.
func (i *Issuer) Behave(h Habits) { i.habits.Store(&h) }

// FailUserInfo makes the UserInfo endpoint answer with that status, as in an outage (503) or when it throttles (429).
// The answer quotes the access token, as a careless gateway would. Zero ends it.
func (i *Issuer) FailUserInfo(status int) { i.userInfoStatus.Store(int64(status)) }
