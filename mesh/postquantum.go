package mesh

// This file holds the setting that turns a proxy's post-quantum key exchange off.
//
// The setting has a variable of its own, although GODEBUG=tlsmlkem=0 has the same effect. A GODEBUG in a pod's
// container would replace that of the image, and so end FIPS mode without a sign. Go may also retire tlsmlkem. It is
// not a flag, because a proxy of an earlier release must still start with it.

import (
	"crypto/tls"
	"fmt"
)

const (
	// PostQuantumVariable is "true", "false" or empty in a proxy's environment.
	PostQuantumVariable = "COUNTERSIGN_POST_QUANTUM"
	// Annotation, on a pod or else on its namespace, becomes the Variable of the pod's proxy.
	PostQuantumAnnotation = "countersign.io/post-quantum"
)

// KeyExchanges returns tls.Config.CurvePreferences for a value of Variable. Nil selects Go's default, which prefers
// X25519MLKEM768. In FIPS mode, Go leaves out those that are not approved.
func KeyExchanges(value string) ([]tls.CurveID, error) {
	switch value {
	case "", "true":
		return nil, nil
	case "false":
		return []tls.CurveID{tls.X25519, tls.CurveP256, tls.CurveP384, tls.CurveP521}, nil
	}
	return nil, fmt.Errorf("the environment variable %s is %.40q, but must be \"true\" or \"false\"",
		PostQuantumVariable, value)
}
