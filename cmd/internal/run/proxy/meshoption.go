package proxy

import (
	"fmt"
	"strconv"
	"strings"

	"countersign.io/countersign/mesh"
)

// meshServerName returns the TLS server name for the option "mesh", whose target is a pod or its Service, or for
// "mesh=SERVICE.NAMESPACE:PORT", whose target is a gateway.
//
// A permissive pod needs that name to tell a proxy from a program's own TLS, and a gateway routes by it. The
// destination must prove the route's SPIFFE ID with or without the option.
func meshServerName(option string) (string, error) {
	if option == "mesh" {
		return mesh.ServerName, nil
	}
	name, number, _ := strings.Cut(strings.TrimPrefix(option, "mesh="), ":")
	service, badName := mesh.ParseService(name)
	port, badPort := strconv.ParseUint(number, 10, 16)
	if badName != nil || badPort != nil || port == 0 {
		return "", fmt.Errorf("option %.160q is invalid. If the target is a gateway, name the exported Service with "+
			"mesh=SERVICE.NAMESPACE:PORT, such as mesh=db.shop:5432. Otherwise, write mesh without a value", option)
	}
	return service.GatewayName(uint16(port)), nil
}
