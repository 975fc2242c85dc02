package config

import (
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// OIDC configures discovery for consumers of JWT-SVIDs that do not know SPIFFE. With an issuer, public.listen serves
// the discovery document and the keys. It must be the same on every member.
type OIDC struct {
	Off bool `yaml:"off"` // no iss in JWT-SVIDs, and nothing is served
	// https URL, the iss of JWT-SVIDs; default public.url, where that is written in this file
	Issuer string `yaml:"issuer"`
	// how long consumers may keep the keys, 1s to 24h; a new key is published for twice as long before it signs
	MaxAge time.Duration `yaml:"max_age"`
}

// complete must run before the default of public.url is derived, because that default differs between members.
func (o *OIDC) complete(p *Public) {
	if o.Issuer == "" && !o.Off {
		o.Issuer = strings.TrimSuffix(p.URL, "/")
	}
	defDuration(&o.MaxAge, 5*time.Minute)
}

func (o *OIDC) validate(f *faults) {
	f.ttl("oidc.max_age", o.MaxAge, time.Second, 24*time.Hour)
	switch {
	case o.Issuer == "":
	case o.Off:
		f.add("oidc.issuer with oidc.off: name one of them")
	default:
		if err := identity.CheckIssuer(o.Issuer); err != nil {
			f.add("oidc.issuer: %v", strings.TrimPrefix(err.Error(), identity.ErrInvalid.Error()+": "))
		}
	}
}
