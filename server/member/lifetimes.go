package member

import (
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/typed"
)

// sharedLifetimes returns the lifetimes that the check "settings" compares between members. Unlike other settings, they
// are reported with their default values too, because the previous release does so and would see a difference.
func sharedLifetimes(c *config.Server) map[string]string {
	all := map[string]string{
		"x509_ttl": typed.Format(c.X509TTL), "jwt_ttl": typed.Format(c.JWTTTL), "ca.ttl": typed.Format(c.CA.TTL),
	}
	if v := &c.VaultAPI; v.Listen != "" {
		all["vault_api.token_ttl"] = typed.Format(v.TokenTTL)
		all["vault_api.token_max_ttl"] = "not set" // its default would only repeat a difference in token_ttl
		if v.TokenMaxTTL > 0 {
			all["vault_api.token_max_ttl"] = typed.Format(v.TokenMaxTTL)
		}
	}
	return all
}
