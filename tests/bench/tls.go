package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"time"
)

const (
	nameTCP     = "Covey, TCP"
	nameTLS     = "Covey, TLS"
	nameResumed = "Covey, TLS resumed"

	tlsListener = "listeners: [{name: mqtts, protocol: mqtts, port: 8883, tls: {secretName: bench-tls}}]"
	tlsSecret   = "---\n{apiVersion: v1, kind: Secret, metadata: {name: bench-tls}, stringData: {tls.crt: %q, tls.key: %q}}"
)

// transports returns one node over TCP, over TLS, and over TLS with clients that resume their TLS sessions.
func (p programs) transports() []candidate {
	return []candidate{{nameTCP, p.startCovey(1)}, {nameTLS, p.startTLS(nil)}, {nameResumed, p.startTLS(tls.NewLRUClientSessionCache(1))}}
}

// startTLS starts one node with a new certificate (ECDSA P-256). Clients use TLS 1.3 with X25519.
func (p programs) startTLS(sessions tls.ClientSessionCache) starter {
	return func(directory string, port int) (*running, error) {
		certificate, key, err := selfSigned()
		if err != nil {
			return nil, err
		}
		config := &tls.Config{ServerName: "localhost", RootCAs: x509.NewCertPool(), ClientSessionCache: sessions,
			CurvePreferences: []tls.CurveID{tls.X25519}}
		config.RootCAs.AppendCertsFromPEM(certificate)
		text := manifestWith(1, tlsListener)
		return p.startLocal(directory, port, text+"\n"+fmt.Sprintf(tlsSecret, certificate, key), config)
	}
}

// selfSigned returns a certificate for localhost and its key, in PEM.
func selfSigned() (certificate, key []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	template := &x509.Certificate{DNSNames: []string{"localhost"}, NotBefore: time.Now(), NotAfter: time.Now().Add(time.Hour)}
	if certificate, err = x509.CreateCertificate(rand.Reader, template, template, private.Public(), private); err != nil {
		return nil, nil, err
	}
	key, err = x509.MarshalPKCS8PrivateKey(private)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), err
}

// printTransports prints what a core of the broker does in a second over each transport.
func (t *table) printTransports() {
	fmt.Printf("### a second and core of the broker, medians\n\n| case | TCP | TLS | to TCP | TLS resumed | to TCP |\n|---|---:|---:|---:|---:|---:|\n")
	for _, name := range t.cases {
		tcp, full, resumed := t.median(name, nameTCP, cpu), t.median(name, nameTLS, cpu), t.median(name, nameResumed, cpu)
		if min(tcp, full, resumed) > 0 {
			second := float64(time.Second)
			fmt.Printf("| %s | %.0f | %.0f | %.2f | %.0f | %.2f |\n", name, second/tcp, second/full, tcp/full, second/resumed, tcp/resumed)
		}
	}
}
