//go:build nocontroller

package controller

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/config"
)

// follow fails in the programs of make dev, make demo and make test, which lack the controller's libraries.
func follow(context.Context, grpc.ClientConnInterface, Config, *rest.Config, config.SPIRE) error {
	return errors.New("this binary was built for development, without the Kubernetes controller. For a full build, " +
		"run: `make build`")
}
