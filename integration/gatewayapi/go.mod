// Gateway API, whose definitions the test of its recipe installs. A module of its own: nothing of it reaches the product.
module countersign.io/countersign/integration/gatewayapi

go 1.27.0

require sigs.k8s.io/gateway-api v1.5.1
