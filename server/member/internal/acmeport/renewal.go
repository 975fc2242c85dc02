package acmeport

import (
	"encoding/base64"
	"math/big"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/smallstep/certificates/api/render"

	"countersign.io/countersign/server/calls/authn"
)

// maxCertID bounds the identifier of a certificate (RFC 9773, section 4.1). Ours have 55 characters.
const maxCertID = 200

type window struct {
	Start time.Time `json:"start"`
	End   time.Time `json:"end"`
}

// renewalInfo answers from the serial number alone, so every member gives the same answer, also after a restart.
func (p *Port) renewalInfo(w http.ResponseWriter, r *http.Request, id string) {
	issuer, serial, _ := strings.Cut(id, ".")
	_, badIssuer := base64.RawURLEncoding.DecodeString(issuer)
	raw, err := base64.RawURLEncoding.DecodeString(serial)
	if badIssuer != nil || err != nil || issuer == "" || serial == "" || len(id) > maxCertID {
		refuse(http.StatusBadRequest, "invalid certificate ID, expected the authority key identifier and the serial "+
			"number in base64url, separated by a dot")(w, r)
		return
	}
	c, ok := p.cfg.Issuer.Renewal(new(big.Int).SetBytes(raw))
	if !ok {
		refuse(http.StatusNotFound, "the certificate was not issued through ACME")(w, r)
		return
	}
	again := max(time.Second, c.Lifetime/288) // under five minutes for a day
	w.Header().Set("Retry-After", strconv.Itoa(int(again.Seconds())))
	render.JSON(w, r, map[string]window{"suggestedWindow": windowOf(c, r.UserAgent())})
}

// twoLooks is how long a client that runs once a day needs to try twice.
const twoLooks = 49 * time.Hour

func windowOf(c authn.Renewal, userAgent string) window {
	from, to := c.Lifetime/2, c.Lifetime*2/3
	switch {
	case c.Replace: // a window in the past means at once
		from, to = -time.Hour, -time.Minute
	case c.Lifetime-twoLooks > c.Lifetime/4:
		to = min(to, c.Lifetime-twoLooks)
		from = to * 3 / 4
	case strings.HasPrefix(userAgent, "CertbotACMEClient/"):
		// certbot's timer fires at a random time in each half of the day, so two runs can be nearly a day apart. A
		// certificate that lasts a day is safe only if every run renews it.
		from, to = c.Lifetime/48, c.Lifetime/24
	}
	start := c.IssuedAt.Add(from).UTC().Truncate(time.Second)
	return window{start, start.Add(max(time.Second, (to - from).Truncate(time.Second)))}
}
