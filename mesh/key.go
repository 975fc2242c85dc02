package mesh

import (
	"fmt"
	"net/netip"
	"strings"
)

// Key is a question to the directory. Exactly one of Dialled, Source, Namespace and Export is set.
type Key struct {
	Dialled   netip.AddrPort // whom does a connection to this address reach?
	Source    netip.Addr     // whose address is this?
	Namespace string         // is it strict, and which addresses can be the cluster's?
	Export    string         // where does a gateway send this server name?
}

// String returns the key as it is sent.
func (k Key) String() string {
	switch {
	case k.Dialled.IsValid():
		return "dialled/" + netip.AddrPortFrom(k.Dialled.Addr().Unmap().WithZone(""), k.Dialled.Port()).String()
	case k.Source.IsValid():
		return "source/" + k.Source.Unmap().WithZone("").String()
	case k.Export != "":
		return "export/" + k.Export
	}
	return "namespace/" + k.Namespace
}

// ParseKey accepts only what String returns, so that each question has one spelling.
func ParseKey(s string) (k Key, err error) {
	ok := false
	switch kind, value, _ := strings.Cut(s, "/"); kind {
	case "dialled":
		k.Dialled, err = netip.ParseAddrPort(value)
		ok = err == nil
	case "source":
		k.Source, err = netip.ParseAddr(value)
		ok = err == nil
	case "namespace":
		k.Namespace, ok = value, IsLabel(value)
	case "export":
		k.Export = value
		_, _, ok = ParseGatewayName(value)
	}
	if !ok || k.String() != s {
		return Key{}, fmt.Errorf("cannot look up a mesh destination, because the query %.200q is malformed", s)
	}
	return k, nil
}
