package capture

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// From linux/netfilter.h and nfnetlink_queue.h.
const (
	nfAccept, nfRepeat = 1, 4

	messagePacket, messageVerdict, messageConfig = 0, 1, 2

	attrPacketHeader, attrVerdictHeader, attrMark, attrPayload = 1, 2, 3, 10
	attrCommand, attrParameters, attrFlagMask, attrFlags       = 1, 2, 4, 5

	commandBind, copyPacket, flagFailOpen = 1, 2, 1
)

// relay is the agent's end of a Queue. Only a process with CAP_NET_ADMIN can give verdicts, so the agent asks the proxy
// about each held SYN, and gives the verdict that the proxy names. The zero value is stopped.
type relay struct {
	kernel   *netlink.Conn
	tracking *netlink.Conn
	proxy    net.Conn
	peer     []int // the proxy's end, until handOver
	owed     atomic.Int64
	running  sync.WaitGroup
}

// open binds the queue of the thread's namespace.
func (r *relay) open() (err error) {
	defer func() {
		if err != nil {
			r.stop()
			err = fmt.Errorf("cannot open the kernel's packet queue, NFQUEUE (%w). Without the queue, connect() "+
				"succeeds even if the destination is down. The kernel needs nfnetlink_queue and nf_conntrack_netlink",
				err)
		}
	}()
	if r.kernel, err = netlink.Dial(unix.NETLINK_NETFILTER, nil); err != nil {
		return err
	}
	if r.tracking, err = netlink.Dial(unix.NETLINK_NETFILTER, nil); err != nil {
		return err
	}
	if askTracking(r.tracking, messageGetStats, unix.AF_UNSPEC, nil) == nil {
		return errors.New("the kernel's connection tracking (conntrack) does not answer")
	}
	failOpen := binary.BigEndian.AppendUint32(nil, flagFailOpen)
	if err := errors.Join(r.kernel.SetOption(netlink.NoENOBUFS, true), r.send(messageConfig,
		netlink.Attribute{Type: attrCommand, Data: []byte{commandBind, 0, 0, 0}},
		netlink.Attribute{Type: attrParameters, Data: append(binary.BigEndian.AppendUint32(nil, headSize), copyPacket)},
		netlink.Attribute{Type: attrFlagMask, Data: failOpen}, netlink.Attribute{Type: attrFlags, Data: failOpen},
	)); err != nil {
		return err
	}
	// Only a refusal is looked for. Packets could overtake an acknowledgement.
	if isError(receiveNow(r.kernel, unix.MSG_PEEK)) {
		_, err := r.kernel.Receive()
		return err
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	r.peer = pair[1:]
	r.proxy, err = packetConn(pair[0])
	return err
}

// handOver calls send once. If the relay has just been opened, it passes the proxy's end and starts the relay.
func (r *relay) handOver(send func(rights []byte)) {
	if r.peer == nil {
		send(nil)
		return
	}
	send(unix.UnixRights(r.peer...))
	r.closePeer()
	r.owed.Store(0)
	for _, direction := range []func(){r.ask, r.answer} {
		r.running.Go(func() {
			direction()
			r.close()
		})
	}
}

func (r *relay) closePeer() {
	for _, fd := range r.peer {
		unix.Close(fd)
	}
	r.peer = nil
}

// close unbinds the queue. The kernel drops the SYNs in it, and their retransmissions pass.
func (r *relay) close() {
	if r.kernel != nil {
		r.kernel.Close()
	}
	if r.tracking != nil {
		r.tracking.Close()
	}
	if r.proxy != nil {
		r.proxy.Close()
	}
}

func (r *relay) stop() {
	r.close()
	r.running.Wait()
	r.closePeer()
	r.kernel, r.tracking, r.proxy = nil, nil, nil
}

func (r *relay) send(kind netlink.HeaderType, attributes ...netlink.Attribute) error {
	data, err := netlink.MarshalAttributes(attributes)
	if err != nil {
		return err
	}
	_, err = r.kernel.Send(netlink.Message{
		Header: netlink.Header{Type: unix.NFNL_SUBSYS_QUEUE<<8 | kind, Flags: netlink.Request},
		Data:   append(binary.BigEndian.AppendUint16([]byte{unix.AF_UNSPEC, unix.NFNETLINK_V0}, queueNumber), data...),
	})
	return err
}

// ask tells the proxy of held packets. If the proxy does not read, the queue fills up.
func (r *relay) ask() {
	for {
		messages, err := r.kernel.Receive()
		if errors.Is(err, unix.ENOENT) {
			continue // a verdict came for a packet that the kernel has dropped
		} else if err != nil {
			return
		}
		for _, m := range messages {
			if m.Header.Type != unix.NFNL_SUBSYS_QUEUE<<8|messagePacket || len(m.Data) < 4 {
				continue
			}
			attributes := m.Data[4:]
			if r.askAbout(valueOf(attributes, attrPacketHeader), valueOf(attributes, attrPayload)) != nil {
				return
			}
		}
	}
}

func (r *relay) askAbout(header, packet []byte) error {
	if len(header) < idSize {
		return errors.New("cannot process a new connection, because the kernel (NFQUEUE) sent a packet without an " +
			"ID. This is a bug in the kernel or in Countersign")
	}
	id := header[:idSize]
	from, to, ok := originalEnds(r.tracking, packet)
	if !ok {
		return r.give(id, verdictAccept)
	}
	r.owed.Add(1)
	_, err := r.proxy.Write(appendEnd(appendEnd(slices.Clone(id), from), to))
	return err
}

// answer passes verdicts to the kernel, until the proxy sends anything but one for each question.
func (r *relay) answer() {
	buf := make([]byte, answerSize+1)
	for {
		n, err := r.proxy.Read(buf)
		verdict := buf[idSize]
		if err != nil || n != answerSize || verdict > verdictUnreachable || r.owed.Add(-1) < 0 {
			return
		}
		if r.give(buf[:idSize], verdict) != nil {
			return
		}
	}
}

func (r *relay) give(id []byte, verdict byte) error {
	action := uint32(nfRepeat)
	if verdict == verdictAccept {
		action = nfAccept
	}
	return r.send(messageVerdict,
		netlink.Attribute{Type: attrVerdictHeader, Data: append(binary.BigEndian.AppendUint32(nil, action), id...)},
		netlink.Attribute{Type: attrMark, Data: binary.BigEndian.AppendUint32(nil, verdictMark+uint32(verdict))})
}
