// Package gatewayapi pins the release of Gateway API that Traefik is built with. integration/tools/install takes the
// CustomResourceDefinitions from that module.
package gatewayapi

import _ "sigs.k8s.io/gateway-api/pkg/consts" // keeps the requirement in go.mod
