package config

import (
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// OIDC configures discovery for consumers of JWT-SVIDs that do not know SPIFFE. With an issuer, public.listen serves
// the discovery document and the keys. It must be the same on every member.
type OIDC struct {
	Off bool `yaml:"off"` // nothing is served, and JWT-SVIDs have no iss unless jwt_issuer is set
	// https URL, the iss of JWT-SVIDs; default: public.url, where that is written in this file
	Issuer string `yaml:"issuer"`
	// how long consumers may keep the keys, 1s to 24h; a new key is published for twice as long before it signs
	MaxAge  time.Duration `yaml:"max_age"`
	Publish OIDCPublish   `yaml:"publish"`
}

// OIDCPublish copies the discovery document and the keys to a bucket, for consumers that cannot reach the members.
type OIDCPublish struct {
	// s3://BUCKET/PREFIX?endpoint=https://HOST&region=REGION, whose files anybody can read at oidc.issuer; empty: none
	Bucket string `yaml:"bucket"`
	// a file with aws_access_key_id and aws_secret_access_key below [default], 0600; empty: as other clients of S3
	// find them, by AWS_ACCESS_KEY_ID and so on
	CredentialsFile string `yaml:"credentials_file"`
	// PEM certificates that vouch for the bucket's endpoint; default: the system's
	CAFile string `yaml:"ca_file"`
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
	o.Publish.validate(f, o.Issuer)
	switch {
	case o.Issuer == "":
	case o.Off:
		f.add("oidc.issuer and oidc.off cannot both be set. Remove one of them")
	default:
		if err := identity.CheckIssuer(o.Issuer); err != nil {
			f.add("oidc.issuer: %v", strings.TrimPrefix(err.Error(), identity.ErrInvalid.Error()+": "))
		}
	}
}

// maxJWTIssuer is short enough for the members to compare their values in full.
const maxJWTIssuer = 255

// validateJWTIssuer also refuses the oidc.issuer that comes from public.url, because replacing that one silently would
// cut off the services that use discovery.
func (c *Server) validateJWTIssuer(f *faults) {
	switch issuer := c.JWTIssuer; {
	case issuer == "":
	case len(issuer) > maxJWTIssuer || identity.Printable(issuer) != strings.TrimSpace(issuer):
		f.add("jwt_issuer must be printable text of at most %d bytes, without a space at either end", maxJWTIssuer)
	case c.OIDC.Issuer != "":
		f.add("jwt_issuer cannot be combined with oidc.issuer, whose default is public.url. Remove jwt_issuer, or " +
			"turn off OIDC discovery with \"oidc: {off: true}\"")
	}
}

func (p *OIDCPublish) validate(f *faults, issuer string) {
	if p.Bucket == "" {
		if *p != (OIDCPublish{}) {
			f.add("oidc.publish.bucket is missing. Set it, or remove the oidc.publish section")
		}
		return
	}
	if _, err := ParseBucket(p.Bucket); err != nil {
		f.add("oidc.publish.bucket: %v", strings.ReplaceAll(err.Error(), "backup.", "oidc.publish."))
	}
	if issuer == "" {
		f.add("oidc.publish.bucket requires oidc.issuer. Set the issuer to the https URL at which the bucket's files " +
			"are served")
	}
	if p.CredentialsFile != "" {
		f.absolute("oidc.publish.credentials_file", p.CredentialsFile)
	}
	if p.CAFile != "" {
		f.absolute("oidc.publish.ca_file", p.CAFile)
	}
}
