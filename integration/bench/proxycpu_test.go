package main

import (
	"crypto/tls"
	"testing"
)

func TestRelayChecksHandshakes(t *testing.T) {
	const hybrid = tls.X25519MLKEM768
	for name, c := range map[string]struct {
		classical, resume bool
		seen              tls.ConnectionState
		passes            bool
	}{
		"full":           {seen: tls.ConnectionState{CurveID: hybrid}, passes: true},
		"resumed":        {resume: true, seen: tls.ConnectionState{CurveID: hybrid, DidResume: true}, passes: true},
		"classical":      {classical: true, seen: tls.ConnectionState{CurveID: tls.X25519}, passes: true},
		"a fallback":     {seen: tls.ConnectionState{CurveID: tls.X25519}},
		"not turned off": {classical: true, seen: tls.ConnectionState{CurveID: hybrid}},
		"a retry":        {seen: tls.ConnectionState{CurveID: hybrid, HelloRetryRequest: true}},
		"not full":       {seen: tls.ConnectionState{CurveID: hybrid, DidResume: true}},
		"not resumed":    {resume: true, seen: tls.ConnectionState{CurveID: hybrid}},
	} {
		m := &relay{rig: &rig{classical: c.classical}, resume: c.resume}
		c.seen.CipherSuite = tls.TLS_AES_128_GCM_SHA256
		for range 50 {
			m.observe("inbound", c.seen)
		}
		if err := m.check(); (err == nil) != c.passes {
			t.Errorf("%s: got the error %v, want the check to pass: %v", name, err, c.passes)
		}
	}
}
