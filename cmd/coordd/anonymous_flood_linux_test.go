package main

import (
	"bufio"
	"bytes"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/coordd/coordd/internal/mux"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func httpAddress(addr string) string { return strings.TrimPrefix(httpURL(addr), "http://") }

// anonymous returns a flooder without a certificate.
func (f flooder) anonymous() *flooder {
	f.tls = &tls.Config{RootCAs: f.tls.RootCAs}
	return &f
}

// distributed returns a flooder that connects from up to 65,536 addresses.
func (f flooder) distributed() *flooder {
	var next atomic.Uint32
	f.dialer = net.Dialer{Control: func(_, _ string, conn syscall.RawConn) (err error) {
		n := next.Add(1)
		from := &syscall.SockaddrInet4{Addr: [4]byte{127, 9, byte(n >> 8), byte(n)}}
		conn.Control(func(fd uintptr) { err = syscall.Bind(int(fd), from) })
		return err
	}}
	return &f
}

// connections calls use with one new TLS connection after another, in n goroutines.
func (f *flooder) connections(n int, addr, protocol string, use func(*tls.Conn)) {
	dialer := tls.Dialer{NetDialer: &f.dialer, Config: f.tls.Clone()}
	dialer.Config.NextProtos = []string{protocol}
	f.repeat(n, func() bool {
		conn, err := dialer.DialContext(f.ctx, "tcp", addr)
		if err == nil {
			defer conn.Close()
			use(conn.(*tls.Conn))
		}
		return err == nil
	})
}

// chains presents a certificate with 100 possible issuers, each of which costs a P-521 verification.
func (f *flooder) chains(addr, protocol string) {
	key := func(curve elliptic.Curve) *ecdsa.PrivateKey {
		k, err := ecdsa.GenerateKey(curve, rand.Reader)
		noError(f.t, err)
		return k
	}
	create := func(subject, issuer string, own, signer *ecdsa.PrivateKey) []byte {
		der, err := x509.CreateCertificate(rand.Reader,
			&x509.Certificate{
				Subject: pkix.Name{CommonName: subject}, IsCA: subject == "issuer", BasicConstraintsValid: true,
				NotAfter: time.Now().Add(time.Hour),
			},
			&x509.Certificate{Subject: pkix.Name{CommonName: issuer}}, own.Public(), signer)
		noError(f.t, err)
		return der
	}
	cheap, costly := key(elliptic.P256()), key(elliptic.P521())
	leaf := create("leaf", "issuer", cheap, key(elliptic.P521()))
	cert := &tls.Certificate{PrivateKey: cheap, Certificate: [][]byte{leaf}}
	for range 100 {
		cert.Certificate = append(cert.Certificate, create("issuer", "root", costly, cheap))
	}
	f = f.anonymous()
	f.tls.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
	f.connections(200, addr, protocol, func(conn *tls.Conn) { conn.Read(make([]byte, 1)) })
}

// retriedKeyExchanges sends a ClientHello without key shares and, without waiting for the HelloRetryRequest,
// one with a P-521 share.
func (f *flooder) retriedKeyExchanges(addr string) {
	key, err := ecdh.P521().GenerateKey(rand.Reader)
	noError(f.t, err)
	vector := func(parts ...[]byte) []byte {
		body := slices.Concat(parts...)
		return append([]byte{byte(len(body) >> 8), byte(len(body))}, body...)
	}
	p521 := []byte{0, byte(tls.CurveP521)}
	hello := func(shares ...[]byte) []byte { // RFC 8446, section 4.1.2
		return slices.Concat([]byte{22, 3, 3}, vector([]byte{1, 0}, vector(
			[]byte{3, 3}, make([]byte, 32+1), vector([]byte{0x13, 1}), []byte{1, 0}, vector(
				[]byte{0, 43}, vector([]byte{2, 3, 4}), // supported_versions
				[]byte{0, 13}, vector(vector([]byte{4, 3, 8, 7, 8, 4})), // signature_algorithms
				[]byte{0, 10}, vector(vector(p521)), // supported_groups
				[]byte{0, 51}, vector(vector(shares...)), // key_share
			))))
	}
	hellos := slices.Concat(hello(), hello(p521, vector(key.PublicKey().Bytes())))
	exchange := func() error {
		conn, err := f.dialer.DialContext(f.ctx, "tcp", addr)
		if err != nil {
			return err
		}
		defer conn.Close()
		conn.(*net.TCPConn).SetLinger(0) // TIME_WAIT would use up the ports
		conn.Write(hellos)
		_, err = io.ReadFull(conn, make([]byte, 400)) // more than a HelloRetryRequest and an alert
		return err
	}
	noError(f.t, exchange())
	f.repeat(2000, func() bool { return exchange() == nil })
}

// frames writes HTTP/2 frames without credentials. It passes a new stream ID to each call of write.
func (f *flooder) frames(addr string, write func(w *http2.Framer, stream uint32)) {
	f.connections(200, addr, mux.ProtoGRPC, func(conn *tls.Conn) {
		go io.Copy(io.Discard, conn)
		buffer := bufio.NewWriterSize(conn, 16<<10)
		w := http2.NewFramer(buffer, nil)
		_, err := buffer.WriteString(http2.ClientPreface)
		w.WriteSettings()
		for stream := uint32(1); err == nil; stream += 2 {
			write(w, stream)
			_, err = buffer.Write(nil)
		}
	})
}

// validCall completes the headers of requestFrames. Without it, gRPC's transport itself rejects the call.
var validCall = []hpack.HeaderField{{Name: ":authority", Value: "x"}, {Name: "content-type", Value: "application/grpc"}}

// requestFrames returns a writer of calls. After the first, each refers to its headers in a few bytes.
func (f *flooder) requestFrames(end bool, extra ...hpack.HeaderField) func(*http2.Framer, uint32) {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	encode := func() []byte {
		block.Reset()
		for _, field := range append([]hpack.HeaderField{
			{Name: ":method", Value: "POST"},
			{Name: ":path", Value: coorddv1.Coordd_Renew_FullMethodName},
		}, extra...) {
			noError(f.t, encoder.WriteField(field))
		}
		return bytes.Clone(block.Bytes())
	}
	first, later := encode(), encode()
	return func(w *http2.Framer, stream uint32) {
		headers := http2.HeadersFrameParam{StreamID: stream, BlockFragment: later, EndHeaders: true, EndStream: end}
		if stream == 1 {
			headers.BlockFragment = first
		}
		w.WriteHeaders(headers)
	}
}

// forgedToken is slow to parse, and fits in the table of HTTP/2 header compression.
func forgedToken() string {
	encode := func(s string) string { return base64.RawURLEncoding.EncodeToString([]byte(s)) }
	header := `{"alg":"RS256","x":[` + strings.Repeat("{},", 800) + `{}]}`
	return encode(header) + "." + encode("{}") + "." + encode("signature")
}
