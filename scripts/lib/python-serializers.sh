# Source this file to add the packages that confluent-kafka's serializers import to the environment VENV.
SERIALIZER_PACKAGES=(attrs==26.1.0 authlib==1.10.0 cachetools==8.0.5 certifi==2026.10.19.post1 fastavro==1.15.0
  googleapis-common-protos==1.76.0 httpx2==2.18.4 jsonschema==4.26.0 protobuf==7.37.1)
SERIALIZER_STAMP=$VENV/serializers-$(sha256sum <<<"${SERIALIZER_PACKAGES[*]}" | cut -c1-16)
if [ ! -f "$SERIALIZER_STAMP" ]; then
  "$VENV/bin/pip" install --quiet --disable-pip-version-check "${SERIALIZER_PACKAGES[@]}"
  touch "$SERIALIZER_STAMP"
fi
