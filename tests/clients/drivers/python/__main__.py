"""The drivers of the two Python clients in this repository.

python3 tests/clients/drivers/python blocking
python3 tests/clients/drivers/python asyncio
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[4] / "node/clients/python"))

if sys.argv[1:] == ["blocking"]:
    import with_threads

    with_threads.main()
elif sys.argv[1:] == ["asyncio"]:
    import with_asyncio

    with_asyncio.main()
else:
    sys.exit(__doc__)
