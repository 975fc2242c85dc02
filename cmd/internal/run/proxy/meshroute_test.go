package proxy

import (
	"net"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/mesh"
)

func TestRouteSendsServerName(t *testing.T) {
	for options, want := range map[string]string{
		"":                                  "localhost",
		",mesh":                             "mesh.countersign.invalid",
		",mesh=db.shop:5432,protocol=http2": "5432.db.shop.mesh.countersign.invalid",
	} {
		target := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
		defer target.Close()
		address := strings.Replace(target.Addr().String(), "127.0.0.1", "localhost", 1)
		r := newRig(t, Config{Outbound: []string{"127.0.0.1:0=" + address + "," + dbID + options}, SameUser: true})
		r.run(true)
		r.svids <- authority()(webID)
		if err := r.awaitReady(t.Context(), time.Minute); err != nil {
			t.Fatal(err)
		}

		defer must(net.Dial("tcp", r.bound(0))).Close()
		if err := target.SetDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		c := must(target.Accept())
		defer c.Close()
		if got, _, err := mesh.ReadHello(c); err != nil || got != want {
			t.Errorf("the options %q sent the server name %q (error: %v), want %q", options, got, err, want)
		}
	}
}

func TestInvalidMeshOptions(t *testing.T) {
	for _, value := range []string{
		"", "true", "false", "db:5432", "db.shop", "db.shop:", "db.shop:0", "db.shop:65536", "db.shop:http",
		"db.shop.svc:5432", "DB.shop:5432", "db.shop:1:2", "d\nb.shop:1", strings.Repeat("a", 64) + ".shop:1",
	} {
		_, err := parseRoute("127.0.0.1:1"+toDB+",mesh="+value, true)
		if err == nil || !strings.Contains(err.Error(), "mesh=SERVICE.NAMESPACE:PORT") {
			t.Errorf("mesh=%q gave the error %v, want one that shows the option's form", value, err)
		}
	}
}
